"""Preparation of a submission on the user's machine, which may lack torch, the data and the task's dependencies."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from ripieno.orchestrator.environment.package_installation import list_local_files
from ripieno.orchestrator.environment.secrets import read_secrets
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.preflight.validate_spec import check, check_statically, read_source
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.environment_section import Environment
from ripieno.orchestrator.storage.user_code_archive import has_untracked_files, pack_folder
from ripieno.orchestrator.supported_platforms import is_linux
from ripieno.orchestrator.tracking.git_commit import get_git_commit
from ripieno.orchestrator.tracking.mlflow_variables import adopt_registry, list_ignored_variables
from ripieno.protos import controller_pb2 as pb


class PackageOutsideUpload(BadInput):
    """`environment.packages` names a file outside the uploaded folder. The arguments are the file and the folder."""

    def __str__(self) -> str:
        return (
            f"environment.packages: {self.args[0]} is outside {self.args[1]}, the folder that is uploaded with the "
            "run. Move the file into that folder."
        )


def prepare_submission(
    spec_input: Mapping[str, Any] | Path | str, overrides: Sequence[str], *, upload: bool, local_checks: bool
) -> tuple[pb.SubmitRequest, bytes | None]:
    """Validate a spec. Return the request without the run's name and package, and the package if `upload` is set."""
    source = read_source(spec_input)
    spec = check_statically(source, overrides)
    if local_checks and not upload and _can_check_here(spec):
        spec = check(source, overrides)
    spec = adopt_registry(spec, is_remote=upload)
    for message in list_ignored_variables(spec, spec.tracking.uri or ""):
        print(f"warning: {message}", file=sys.stderr)
    text = json.dumps(spec.model_dump(mode="json", exclude_unset=True))
    request = pb.SubmitRequest(spec=text.encode(), secrets=read_secrets(spec.environment.secrets, text))
    folder = Path.cwd()
    spec_folder = folder if isinstance(spec_input, Mapping) else Path(spec_input).absolute().parent
    if not upload:
        request.folder, request.spec_folder = str(folder), str(spec_folder)
        return request, None
    spec_folder = spec_folder.resolve()
    folder = folder if spec_folder.is_relative_to(folder) else spec_folder
    request.spec_folder, request.commit = str(spec_folder.relative_to(folder)), get_git_commit(folder)
    required = _list_required_files(spec, folder)
    package = pack_folder(folder, required=required, warn=lambda message: print(message, file=sys.stderr))
    if request.commit and not request.commit.endswith("-dirty") and has_untracked_files(folder, package):
        request.commit += "-dirty"
    return request, package


def _can_check_here(spec: Spec) -> bool:
    """Return whether the checks need neither the run's own environment nor the controller's MLflow."""
    uses_mlflow = spec.tracking.uri is None and any(
        f'"{kind}' in spec.canonical_json for kind in ("models:/", "mlflow:")
    )
    return is_linux() and spec.environment == Environment() and not uses_mlflow and find_spec("torch") is not None


def _list_required_files(spec: Spec, folder: Path) -> Sequence[str]:
    """List the local files of `environment.packages`, which Git often ignores. Absolute paths are the cluster's."""
    files = [*map(str, list_local_files(spec.environment.packages, folder))]
    relative = [name for name in files if not Path(name).is_absolute()]
    for name in relative:
        if Path(name).parts[0] == "..":
            raise PackageOutsideUpload(name, folder)
    return relative
