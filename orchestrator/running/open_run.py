"""A run as one engine holds it: its journal open and locked, its values and snapshots at hand."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from cluster.reaping import reap
from cluster.shared_memory import SharedFolder
from orchestrator.core.records import GIVEN, Ref
from orchestrator.journal.file import FileJournal
from orchestrator.journal.records import Started
from orchestrator.journal.snapshots import Snapshots
from orchestrator.models.sources import tensors_of
from orchestrator.spec import Spec
from orchestrator.storage.files import Storage
from orchestrator.storage.folder import MEMORY, SHARED_PREFIX, RunFolder, shared_memory_of
from orchestrator.storage.places import place_of
from orchestrator.values.persisted import Persisted
from orchestrator.values.shared import SharedValues
from orchestrator.verbs import Verb, verb_of
from orchestrator.workers.local import Local


@dataclass(frozen=True, slots=True)
class OpenRun:
    """started: its journal's first record. shared: through which the engine and its workers hand `values` over."""

    files: RunFolder
    spec: Spec
    started: Started
    journal: FileJournal
    shared: SharedFolder
    values: SharedValues
    snapshots: Snapshots

    @property
    def verb(self) -> Verb:
        return verb_of(self.spec)

    def local(self) -> Local:
        """Its task, in this process."""
        return Local(self.spec, self.started.paths)

    def take_given(self) -> Sequence[Ref]:
        """Copies what the run starts from, so that it is there for a resume and a replay, whatever becomes of it."""
        given = {Ref(GIVEN + name): value for name, value in self.verb.given(self.spec).items()}
        for ref, value in given.items():
            self.values.put(ref, tensors_of(value) if isinstance(value, Path) else value)
            self.values.keep([ref])
        return list(given)


@contextmanager
def opened(files: RunFolder, spec: Spec, started: Started, journal: FileJournal) -> Iterator[OpenRun]:
    """With shared memory of its own, of which nothing is left afterwards; with the values that a killed engine left."""
    memory = shared_memory_of(files.path)
    goes_on = journal.position > 0 and memory.parent == MEMORY  # on a disk, loss of power may have damaged it
    reap(memory.parent, SHARED_PREFIX, but=memory if goes_on else None)
    files.snapshots.mkdir(exist_ok=True)
    try:
        with closing(SharedFolder(memory, create=True, inherit=goes_on)) as shared:
            persisted, kept = (Persisted(Storage(place_of(part, spec.storage, files))) for part in ("values", "kept"))
            values = SharedValues(shared, persisted, kept)
            yield OpenRun(files, spec, started, journal, shared, values, Snapshots(files.snapshots))
    finally:
        reap(memory.parent, f"{memory.name}-")  # of its workers, those that had to be killed
