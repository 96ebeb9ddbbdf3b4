"""A run opened by an engine: its locked journal, values and snapshots."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from ripieno.cluster.mmap_cache import drop_pages, iter_pieces
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.cluster.shared_memory_cleanup import reap
from ripieno.orchestrator.engine.core.messages import GIVEN, Ref
from ripieno.orchestrator.engine.journal.file_journal import FileJournal
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.journal.snapshots import Snapshots
from ripieno.orchestrator.engine.storage.file_store import Storage
from ripieno.orchestrator.engine.storage.run_folder import (
    SHARED_PREFIX,
    SHM_ROOT,
    RunFolder,
    get_shared_memory_path,
    locate_part,
)
from ripieno.orchestrator.engine.tensor_store.memory_budget import MemoryBudget
from ripieno.orchestrator.engine.tensor_store.persistent_store import PersistedValues
from ripieno.orchestrator.engine.tensor_store.shared_memory_store import SharedValues
from ripieno.orchestrator.records.stored_run_reader import RecordedRun
from ripieno.orchestrator.runs.lifecycle.run_backup import Backup
from ripieno.orchestrator.runs.verb_registry import Verb, get_verb
from ripieno.orchestrator.runtime.models.previous_stage_artifacts import map_previous_files
from ripieno.orchestrator.runtime.verb.check_initial_weights import describe_origin
from ripieno.orchestrator.spec import Spec

if TYPE_CHECKING:
    from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
    from ripieno.trainers import Tensors


@dataclass(frozen=True, slots=True)
class OpenRun:
    """A run opened for writing.

    Attributes:
        started: The journal's first record.
        shared: The shared memory through which the engine and its workers exchange `values`.
        deletions: The thread that frees the checkpoints of trials. It starts on first use.
    """

    files: RunFolder
    spec: Spec
    started: Started
    journal: FileJournal
    shared: SharedFolder
    values: SharedValues
    snapshots: Snapshots
    backup: Backup
    deletions: ThreadPoolExecutor = field(default_factory=lambda: ThreadPoolExecutor(1, "free checkpoints"))

    @property
    def verb(self) -> Verb:
        return get_verb(self.spec)

    @property
    def recorded(self) -> RecordedRun:
        """The run as readers see it."""
        return RecordedRun(self.files, JournalReader(self.files.journal, self.files.run), self.started, self.spec)

    def local(self) -> LocalTask:
        """Load the run's task in this process."""
        from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask

        return LocalTask(self.spec, self.started.paths)

    def store_inputs(self) -> Sequence[Ref]:
        """Copy the run's inputs into its own storage, so that resume and replay do not depend on the originals."""
        inputs = {**self.verb.load_inputs(self.spec), **map_previous_files(self.spec)}
        by_ref = {Ref(GIVEN + name): value for name, value in inputs.items()}
        for ref, value in by_ref.items():
            name = ref.removeprefix(GIVEN)
            if isinstance(value, bytes):
                self.values.put_bytes(ref, name, value)
            else:
                self.values.put(ref, self._copy_model(name, value) if isinstance(value, Path) else value)
            self.values.keep([ref])
            self.values.note_arrival([ref])
        return list(by_ref)

    def _copy_model(self, key: str, path: Path) -> Tensors:
        """Copy a model file or a folder of shards into shared memory, one tensor at a time. Raises SourceInvalid."""
        from ripieno.trainers.merging import open_source
        from ripieno.trainers.tensors.safetensors_encoding import view_bytes

        source = open_source(str(path), path)
        origin = {} if self.spec.predict else describe_origin(self.spec, key, source).to_tensors()
        copy = self.values.allocate({**{name: header.like() for name, header in source.headers.items()}, **origin})
        for name, tensor in copy.items():
            given = origin[name] if name in origin else source.tensor(name)
            pieces = zip(iter_pieces(view_bytes(tensor)), iter_pieces(view_bytes(given)), strict=True)
            for target, piece in pieces:
                target[:] = piece
                drop_pages(target)
        return copy


@contextmanager
def open_run(
    files: RunFolder,
    spec: Spec,
    started: Started,
    journal: FileJournal,
    backup: Backup | None = None,
) -> Iterator[OpenRun]:
    """Open a run with its own shared memory, which is freed on exit. Values left by a killed engine are reused."""
    memory = get_shared_memory_path(files.path)
    continues = journal.position > 0 and memory.parent == SHM_ROOT  # on a disk, a power loss may have corrupted them
    reap(memory.parent, SHARED_PREFIX, keep=memory if continues else None)
    files.snapshots.mkdir(exist_ok=True)
    try:
        with closing(SharedFolder(memory, create=True, inherit=continues)) as shared:
            persisted, kept = (
                PersistedValues(Storage(locate_part(part, spec.storage, files))) for part in ("values", "kept")
            )
            values = SharedValues(shared, persisted, kept, _make_budget(spec, files, shared))
            yield OpenRun(files, spec, started, journal, shared, values, Snapshots(files.snapshots), backup or Backup())
    finally:
        reap(memory.parent, f"{memory.name}-")  # folders of workers that had to be killed


def _make_budget(spec: Spec, files: RunFolder, shared: SharedFolder) -> MemoryBudget | None:
    """Return None if the run's values follow its workers anyway, or if moving them would not do."""
    if spec.train or spec.command or spec.of_files or shared.path.stat().st_dev == files.path.stat().st_dev:
        return None
    shared.use_disk(files.spilled)
    # All updates of a round are read soon, so small ones are not worth moving.
    return MemoryBudget(shared, None if spec.federate and not spec.search else spec.section.max_worker_count)
