"""Preparation of a submission on the user's machine, which may lack torch, the data and the task's dependencies."""

from __future__ import annotations

import json
import re
import secrets
import shutil
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

from ripieno.orchestrator.engine.storage.git_status import get_git_commit, mark_dirty
from ripieno.orchestrator.engine.storage.run_folder import RUN_NAME_PATTERN
from ripieno.orchestrator.engine.storage.run_lookup import LAST
from ripieno.orchestrator.engine.storage.user_code_archive import has_untracked_files, pack_folder
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.federate.flower.client_resources import add_client_workers
from ripieno.orchestrator.runs.client.response_types import SubmittedRun
from ripieno.orchestrator.runs.client.run_status import Status
from ripieno.orchestrator.runs.location.decision import choose_location
from ripieno.orchestrator.runs.location.entry_points import PYTHON_SUBMIT, get_call
from ripieno.orchestrator.runs.location.tracking_rules import names_mlflow_models
from ripieno.orchestrator.runs.preflight.validate_spec import check, check_statically, check_waiting, read_source
from ripieno.orchestrator.runtime.environment.package_installation import list_local_files
from ripieno.orchestrator.runtime.environment.secrets import read_secrets
from ripieno.orchestrator.runtime.user_code.import_path import import_temporarily
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.environment_section import Environment
from ripieno.orchestrator.spec.run_references import RunReference, list_references, rename_runs
from ripieno.orchestrator.spec.validation_errors import Problem, SpecInvalid
from ripieno.orchestrator.spec.yaml_loading import Source, apply_overrides
from ripieno.orchestrator.supported_platforms import is_linux
from ripieno.protos import controller_pb2 as pb

SpecInput: TypeAlias = Mapping[str, Any] | Path | str


class PackageOutsideUpload(BadInput):
    """`environment.packages` names a file outside the uploaded folder. The arguments are the file and the folder."""

    def __str__(self) -> str:
        return (
            f"environment.packages: {self.args[0]} is outside {self.args[1]}, the folder that is uploaded with the "
            "run. Move the file into that folder."
        )


class Draft(NamedTuple):
    """A run that has passed static validation. `source` includes the overrides, and `folder` is the spec's."""

    run: str
    source: Source
    spec: Spec
    folder: Path


def make_run_name() -> str:
    return f"r-{secrets.token_hex(3)}"


def label_files(files: Sequence[Path | str]) -> dict[str, SpecInput]:
    """Name spec files by their stems, with as many of their folders' names as tell them apart. Raises BadInput."""
    paths = [(*Path(file).absolute().parent.parts[1:], Path(file).stem) for file in files]
    labeled: dict[str, SpecInput] = {}
    for file, path in zip(files, paths, strict=True):
        endings = (path[-length:] for length in range(1, len(path) + 1))
        unique = (ending for ending in endings if sum(other[-len(ending) :] == ending for other in paths) == 1)
        label = re.sub(r"[^A-Za-z0-9._]", "-", "-".join(next(unique, path)))
        if label in labeled:
            raise BadInput(
                f"{labeled[label]} and {file} would give their runs the same name, {label}; "
                "rename one with ASCII letters, or omit it"
            )
        labeled[label] = file
    return labeled


def draft_runs(
    specs: Mapping[str, SpecInput], name: str, overrides: Sequence[str] = (), after: Sequence[str] = ()
) -> list[Draft]:
    """Name the runs of one submission, and validate their specs statically.

    Args:
        specs: The specs by label. Among several, one refers to another's run by its label.
        name: The name of a single run. Several are named `NAME-LABEL`.
        after: Additions to each `schedule.after`.

    Raises:
        SpecInvalid: With the problems of all specs.
    """
    names = {label: f"{name}-{label}" for label in specs} if len(specs) > 1 else {}
    for run in (*names.values(), *after):
        if not RUN_NAME_PATTERN.fullmatch(run):
            raise BadInput(f"{run[:200]!r} is not a run name; use up to 100 letters, digits, '.', '_' and '-'")

    def rename(reference: RunReference) -> str:
        label = reference.run if reference.run in names else reference.chain
        return names.get(label, label) + reference.run.removeprefix(label)

    def draft(label: str) -> Draft:
        given = specs[label]
        source = add_client_workers(apply_overrides(read_source(given), overrides), on_cluster=True)
        spec = check_statically(source)
        is_parent = label in names and label in after
        if added := [parent for parent in after if not (is_parent and parent in names)]:
            parents = [*dict.fromkeys([*spec.schedule.after, *added])]
            source = apply_overrides(source, [f"schedule.after={json.dumps(parents)}"])
        if added or names:
            source = replace(source, data=rename_runs(source.data, rename))
            spec = check_statically(source)
        if names:
            _reject_last(source)
        folder = Path.cwd() if isinstance(given, Mapping) or spec.flower else Path(given).absolute().parent
        return Draft(names.get(label, name), source, spec, folder)

    return _validate_each(draft, specs)


def list_named_runs(drafts: Iterable[Draft]) -> list[str]:
    """Return the names of these runs and of all that they may wait for."""
    names = []
    for draft in drafts:
        names.append(draft.run)
        for reference in list_references(draft.source.data):
            names += [reference.run, reference.chain]
    return [*dict.fromkeys(names)]


def check_locally(drafts: Sequence[Draft], queued: Mapping[str, SubmittedRun]) -> list[Draft]:
    """Check the tasks and data on this machine, and return the drafts with the defaults that their tasks imply.

    Args:
        queued: The controller's records of `list_named_runs`.

    Raises:
        SpecInvalid: With the problems of all specs.
    """
    known = {*queued, *(draft.run for draft in drafts)}
    unfinished = {name for name in known if name not in queued or queued[name].status is not Status.DONE}
    has_several_folders = len({draft.folder for draft in drafts}) > 1

    def check_draft(draft: Draft) -> Draft:
        if not _can_check_here(draft.spec):
            return draft
        earlier = queued.get(draft.run)
        named = list_references(draft.source.data)
        waits = any(reference.run in unfinished or reference.chain in unfinished for reference in named)
        with import_temporarily(draft.folder) if has_several_folders else nullcontext():
            if waits or not known.issuperset(draft.spec.schedule.after):
                check_waiting(draft.source, draft.spec, known)
                return draft
            from ripieno.orchestrator.runtime.environment.environment_activation import deactivate_afterwards
            from ripieno.orchestrator.runtime.user_code.kept_code import freeze_code  # needs Linux

            code = freeze_code() if named else nullcontext()  # the check may need the code of a named run
            with code, deactivate_afterwards():
                checked = check(draft.source)
        sections = draft.spec.model_dump(mode="json", exclude_unset=True, include={draft.spec.verb, "then"})
        if earlier and sections.items() <= earlier.spec.items():  # it was first submitted without those defaults
            return draft
        return draft._replace(spec=checked)

    return _validate_each(check_draft, drafts)


def prepare_submission(draft: Draft, *, upload: bool) -> tuple[pb.SubmitRequest, bytes | None]:
    """Return the request without its package, and the package if `upload` is set."""
    spec = draft.spec
    location = choose_location(replace(get_call(PYTHON_SUBMIT), is_remote=upload), spec)
    for notice in location.notices:
        print(notice.kind.line(notice.message), file=sys.stderr)
    if location.adopted:
        spec = spec.model_copy(update={"tracking": spec.tracking.model_copy(update=location.adopted)})
    text = json.dumps(spec.model_dump(mode="json", exclude_unset=True))
    request = pb.SubmitRequest(run=draft.run, spec=text.encode(), secrets=read_secrets(spec.environment.secrets, text))
    folder = Path.cwd()
    spec_folder = draft.folder
    if not upload:
        request.folder, request.spec_folder = str(folder), str(spec_folder)
        return request, None
    spec_folder = spec_folder.resolve()
    folder = folder if spec_folder.is_relative_to(folder) else spec_folder
    request.spec_folder, request.commit = str(spec_folder.relative_to(folder)), get_git_commit(folder)
    if spec.flower and Path(spec.flower.project).parts[:1] == ("..",):
        raise BadInput(
            f"{spec.flower.project} is outside {folder}, which is uploaded. Submit the project from its folder"
        )
    if (folder / ".gitignore").is_file() and not shutil.which("git"):
        raise BadInput(f"{folder} has a .gitignore, which only Git can apply to the upload. Install Git.")
    required = _list_required_files(spec, folder)
    package = pack_folder(folder, required=required, warn=lambda message: print(message, file=sys.stderr))
    if request.commit and has_untracked_files(folder, package):
        request.commit = mark_dirty(request.commit)
    return request, package


def _validate_each[T](validate: Callable[[T], Draft], items: Iterable[T]) -> list[Draft]:
    drafts = []
    problems: list[Problem] = []
    for item in items:
        try:
            drafts.append(validate(item))
        except SpecInvalid as error:
            problems += error.problems
    if problems:
        raise SpecInvalid(tuple(dict.fromkeys(problems)))
    return drafts


def _reject_last(source: Source) -> None:
    for reference in list_references(source.data):
        if reference.run == LAST:
            why = (
                f"{reference} is ambiguous among several specs. Write a spec's file name without its suffix, or a run."
            )
            raise SpecInvalid((Problem(source.place(reference.keys), reference.keys, why),))


def _can_check_here(spec: Spec) -> bool:
    """Return whether the checks need neither the run's own environment nor the controller's MLflow."""
    uses_mlflow = spec.tracking.uri is None and names_mlflow_models(spec)
    return is_linux() and spec.environment == Environment() and not uses_mlflow and find_spec("torch") is not None


def _list_required_files(spec: Spec, folder: Path) -> Sequence[str]:
    """List the local files of `environment.packages`, which Git often ignores. Absolute paths are the cluster's."""
    files = [*map(str, list_local_files(spec.environment.packages, folder))]
    relative = [name for name in files if not Path(name).is_absolute()]
    for name in relative:
        if Path(name).parts[0] == "..":
            raise PackageOutsideUpload(name, folder)
    return relative
