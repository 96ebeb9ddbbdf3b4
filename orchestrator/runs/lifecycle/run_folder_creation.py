"""Creation of a run's folder, and its first and last journal records."""

from __future__ import annotations

import json
import platform
import secrets
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path

import msgspec
import numpy as np

from ripieno.cluster.runtime_environment import is_confined
from ripieno.orchestrator.engine.core.messages import Json
from ripieno.orchestrator.engine.journal.code_version import get_code_version
from ripieno.orchestrator.engine.journal.file_journal import FileJournal
from ripieno.orchestrator.engine.journal.records import Ended, Record, Started
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.uris import redact_credentials
from ripieno.orchestrator.engine.storage.withheld_values import save_spec
from ripieno.orchestrator.errors import RunExists, RunExistsInStorage
from ripieno.orchestrator.records.summary.model_hash_verification import are_models_unchanged
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.lifecycle.existing_run_detection import clean_up_failed_start, has_started
from ripieno.orchestrator.runs.replay.restore_backup import has_backup
from ripieno.orchestrator.runtime.models.model_ancestry import save_trained_samples
from ripieno.orchestrator.runtime.user_code.import_path import list_user_folders
from ripieno.orchestrator.runtime.user_code.kept_code import get_code_commit
from ripieno.orchestrator.runtime.workers.python_hash_seed import get_hash_seed
from ripieno.orchestrator.runtime.workers.worker_process_setup import GPU
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.tracking import ModelFiles, load_final
from ripieno.trainers.tasks.source_code_hashes import hash_sources
from ripieno.trainers.weights.model_description import read_model_arguments


def create_run_folder(spec: Spec, name: str | None, *, is_stage: bool = False) -> RunFolder:
    """Create a new run's folder and write its spec. Raises RunExists or RunExistsInStorage."""
    files = RunFolder(Path(spec.state).resolve() / (name or f"r-{secrets.token_hex(3)}"))
    if spec.storage and name and not is_stage and has_backup(spec.storage, name):
        raise RunExistsInStorage(files.run, redact_credentials(spec.storage))
    files.state.mkdir(parents=True, exist_ok=True)
    if has_started(files):
        raise RunExists(files.run, str(files.path))
    try:
        files.path.mkdir(exist_ok=is_confined() and files.is_vacant())
    except FileExistsError:  # created concurrently
        raise RunExists(files.run, str(files.path)) from None
    with clean_up_failed_start(files):
        save_spec(files, json.loads(spec.model_dump_json()))
        save_trained_samples(spec, files)
    return files


def build_start_record(spec: Spec, run: str, parent: str = "", gpu: str = "") -> Started:
    """Build the first record of a new run's journal. `gpu` is the name of the workers' GPU, if it is known."""
    stored = spec.model_dump(mode="json")
    if spec.search is not None and spec.search.inherited_trials:
        stored["search"]["inherited_trials"] = spec.search.inherited_trials
    return Started(
        run,
        stored,
        spec.sha256,
        get_code_commit(),
        describe_this_machine(name_device(spec, gpu), spec),
        spec.seed,
        format_now(),
        list_user_folders(),
        parent,
        get_code_version(),
        str(Path.cwd()),
        get_hash_seed(),
        hash_sources(spec.task),
    )


def get_done_outcome(last: Record, files: RunFolder) -> Outcome | None:
    """Return the stored outcome if both it and the journal's last record say that the run is done, else None.

    Also return None if a model file has changed since, so that the resume writes it again.

    Raises:
        JournalDamaged: The run had ended, but the journal lost its end record.
    """
    outcome = load_outcome(files.path)
    if outcome is None or not isinstance(last, Ended) or not outcome.is_trained or last.outcome != "done":
        return None
    if outcome.unregistered and load_final(files.path) is None:  # registering needs it, so it is written again
        return None
    return outcome if are_models_unchanged(files, last) else None


def end_journal(journal: FileJournal, ended: Ended) -> None:
    """Append the end record, unless an earlier engine wrote an identical one."""
    (last,) = journal.records(since=journal.position - 1)
    if last != ended:
        journal.append(ended)
        journal.sync()


def get_model_files(spec: Spec, files: RunFolder) -> ModelFiles | None:
    """Return the files from which the tracker logs the model, or None if the run has no task or only predicts."""
    if not spec.task or spec.predict is not None:
        return None
    return ModelFiles(files.model, spec.task, read_model_arguments(files.model), files.example)


def name_device(spec: Spec, gpu: str) -> str:
    """Return the device of the run's launched workers, given the name of their GPU or ""."""
    return (gpu or GPU) if spec.resources.per_worker.gpu and not spec.served else "cpu"


def describe_this_machine(device: str = "cpu", spec: Spec | None = None) -> Json:
    """Describe the hardware and libraries that bit-exact results depend on. `device` is that of the workers."""
    if spec is not None and spec.searches_objective:  # its engine does not import torch
        extensions = np.show_config(mode="dicts").get("SIMD Extensions", {}).get("found")
        return {
            "architecture": platform.machine(),
            "cpu_capability": extensions[-1] if extensions else "DEFAULT",
            "device": device,
            "threads": spec.threads,
            "torch": version("torch"),
        }
    import torch

    from ripieno.trainers import machine

    description: Json = msgspec.to_builtins({**machine(torch.device("cpu")), "device": device})
    return description


def format_now() -> str:
    return datetime.now(UTC).isoformat(timespec="milliseconds")
