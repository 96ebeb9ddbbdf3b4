"""The files of the run that a spec names as `previous`."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from ripieno.orchestrator.engine.core.messages import PREVIOUS
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.storage.file_store import Storage
from ripieno.orchestrator.engine.storage.run_folder import RunFolder, locate_part
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.tensor_store.persistent_store import PersistedValues
from ripieno.orchestrator.errors import JournalDamaged, ValueMissing
from ripieno.orchestrator.records.stored_specs import read_stored
from ripieno.orchestrator.records.summary.model_hash_verification import verify_model_file
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.multi_stage_specs import list_stage_names

if TYPE_CHECKING:
    from ripieno.trainers import Task, Tensors
    from ripieno.trainers.model_execution_options import ComputeOptions


def resolve_previous(spec: Spec) -> Spec:
    """Replace the run's name in `previous` by its full ID. Raises SourceMissing."""
    if spec.previous is None:
        return spec
    from ripieno.orchestrator.runtime.models.model_reference_resolution import find_models

    return spec.model_copy(update={"previous": f"run:{find_models(spec.previous, Path(spec.state))[0].run}"})


def map_previous_files(spec: Spec) -> Mapping[str, Tensors]:
    """Return the verified model and table, by input name. Raises BadInput.

    A run without a table passes on the latest one of its chain, or else that of its own `previous`. If there is none,
    the table is empty.
    """
    if spec.previous is None:
        return {}
    from ripieno.orchestrator.runtime.models.model_reference_resolution import SourceMissing, find_models
    from ripieno.trainers.tasks.previous_stage_outputs import MODEL, TABLE, map_file

    state = Path(spec.state)
    model = find_models(spec.previous, state)[0]
    if not model.task:
        raise SourceMissing(
            spec.previous, "has no task in its spec, so its model cannot be built; name a run that has a task"
        )
    try:
        files = _find_table_stage(RunFolder(state / model.run))
        if read_stored(files.spec).predict is None:
            return {MODEL: map_file(model.path), **load_stored_previous(files, TABLE)}
    except (OSError, ValueMissing, JournalDamaged) as error:
        raise SourceMissing(
            spec.previous, f"has a table of predictions that cannot be read: {error}; repeat that run, or name another"
        ) from error
    verify_model_file(files, files.predictions)
    return {MODEL: map_file(model.path), TABLE: map_file(files.predictions)}


def load_task_with_previous(spec: Spec, files: RunFolder | None = None, compute: ComputeOptions | None = None) -> Task:
    """Load the spec's task with its `Task.previous`. If the run has started, `files` has the copies that it uses."""
    from ripieno.orchestrator.runtime.workers.model_loading import open_previous
    from ripieno.trainers import load_task
    from ripieno.trainers.data.batch_collation import CPU
    from ripieno.trainers.tasks.previous_stage_outputs import MODEL, TABLE

    task = load_task(spec.task, compute=compute)
    if spec.previous:
        task.previous = open_previous(
            load_stored_previous(files, MODEL, TABLE) if files else map_previous_files(spec), CPU
        )
    return task


def load_stored_previous(files: RunFolder, *names: str) -> Mapping[str, Tensors]:
    """Return a run's own copies of the named files of its `previous`. They are empty if it has none.

    A chain has those of its first stage.

    Raises:
        OSError, ValueMissing, JournalDamaged.
    """
    spec = read_stored(files.spec)
    if spec.previous is None:
        return {name: {} for name in names}
    files = RunFolder(files.state / list_stage_names(spec, files.run)[0]) if spec.then else files
    values = MemoryValues(kept=PersistedValues(Storage(locate_part("kept", spec.storage, files))))
    started = JournalReader(files.journal, files.run).started()
    values.register_checksums(started.given if started else {})
    return {name: values.get(PREVIOUS[name]) for name in names}


def _find_table_stage(files: RunFolder) -> RunFolder:
    """Return the latest stage up to this one that wrote or received its chain's table, or else the run itself."""
    started = JournalReader(files.journal, files.run).started()
    if not started or not started.parent or not (file := RunFolder(files.state / started.parent).spec).exists():
        return files
    chain = read_stored(file)
    runs = list_stage_names(chain, started.parent)
    has_table = [
        chain.predict is not None,
        *(stage.predict is not None or stage.previous != "start" for stage in chain.then),
    ]
    found = [
        run for run, writes_table in zip(runs[: runs.index(files.run) + 1], has_table, strict=False) if writes_table
    ]
    return RunFolder(files.state / found[-1]) if found else files
