"""The upload of a run's code to MLflow, and the tags that describe it. Writer process only."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory

from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.storage.code_copies import list_versions
from ripieno.orchestrator.engine.storage.git_status import DIRTY
from ripieno.orchestrator.engine.storage.mlflow_uris import make_absolute
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.uris import redact_credentials
from ripieno.orchestrator.tracking.code_record import VERSIONS_TAG, CodeRecord, name_artifacts, write_record
from ripieno.orchestrator.tracking.mlflow_run import MlflowRun
from ripieno.orchestrator.tracking.params_and_tags import VALUE_LENGTH, make_commit_tags


def upload_code(run: MlflowRun, started: Started, folder: Path) -> None:
    """Upload the versions of a run's code that MLflow lacks. Safe to retry."""
    files = RunFolder(folder)
    versions = list_versions(files.code)
    tags = dict(run.client.get_run(run.run_id).data.tags) if versions else {}
    uploaded = int(tags.get(VERSIONS_TAG, 0))
    for number, version in enumerate(versions[uploaded:], start=uploaded + 1):
        with TemporaryDirectory() as temporary:
            record = write_record(version, files, started, Path(temporary))
            run.client.log_artifacts(run.run_id, temporary, name_artifacts(number))
        changes = _make_tags(run, tags, record, number, is_stage=bool(started.parent))
        run.set_tags(changes)
        tags |= changes


def _make_tags(
    run: MlflowRun, before: Mapping[str, str], record: CodeRecord, number: int, *, is_stage: bool
) -> dict[str, str]:
    is_first = number == 1 and before.get("ripieno.commit", "").removesuffix(DIRTY) == record.commit.removesuffix(DIRTY)
    is_dirty = not record.commit or record.commit.endswith(DIRTY) or before.get("ripieno.dirty") == "true"
    repeated = before.get("mlflow.parentRunId", run.run_id) if is_stage else run.run_id  # it needs the earlier stages
    server = f"tracking.uri={redact_credentials(make_absolute(run.client.tracking_uri))}"
    return {
        **({"ripieno.commit": record.commit} if is_first else make_commit_tags(before, record.commit)),
        "ripieno.dirty": str(is_dirty).lower(),
        "ripieno.source_files": ", ".join(record.files)[:VALUE_LENGTH],
        "ripieno.rerun": shlex.join(["ripieno", "run", f"mlflow:{repeated}", "--set", server]),
        VERSIONS_TAG: str(number),
    }
