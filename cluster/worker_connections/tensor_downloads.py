"""Downloads into a worker's own folder: from the engine in chunks, or from another worker on the same host."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from threading import Condition, Thread
from time import monotonic, sleep

from ripieno.cluster.shared_memory import SharedFolder, SharedMemoryFull, ValueConflict
from ripieno.cluster.worker_connections.chunked_tensor_transfer import ChunkAssembler, TransferFailed
from ripieno.cluster.worker_connections.frozen_weight_deduplication import Segments
from ripieno.protos import ripieno_pb2 as pb

RECEIVING = ".receiving"
"""File with the name and offset of the latest chunk received, for neighbors that wait for the value."""

STALLED_S = 2.0
"""Timeout for a neighbor's stalled download, after which the engine sends the value."""

POLL_S = 0.002


def identify_host(folder: Path) -> str:
    """Return a name that is equal for processes whose folders can share files by hard links."""
    try:
        return f"{Path('/proc/sys/kernel/random/boot_id').read_text().strip()}-{folder.stat().st_dev}-{os.geteuid()}"
    except OSError:
        return ""


class Downloads:
    """The values that a worker has or awaits.

    Args:
        folder: The worker's own.
        changed: The session's lock. It must be held for every call but `add`.
        fetch: Asks the engine for a value; called with the lock held.
        arrived: Called with the lock held whenever a value is no longer awaited.
    Attributes:
        known: Values in the folder that the engine has too.
        damage: Why a value cannot be read, by name.
        segments: What this process need not be sent again.
    """

    def __init__(
        self, folder: SharedFolder, changed: Condition, fetch: Callable[[str], None], arrived: Callable[[], None]
    ) -> None:
        self._folder, self._changed, self._fetch, self._arrived = folder, changed, fetch, arrived
        self.known: set[str] = set()
        self.damage: dict[str, str] = {}
        self.segments = Segments()
        self._awaited: dict[str, str] = {}  # source folder by value; "": the engine
        self._assembler = ChunkAssembler(folder.draft, self.segments.kept)

    def is_ready(self, assignment: pb.Assignment) -> bool:
        """Return whether all inputs of an assignment have arrived."""
        return not any(input_.value in self._awaited for input_ in assignment.inputs)

    def expect(self, incoming: Iterable[pb.Incoming]) -> None:
        """Await values that the engine has announced."""
        for value in incoming:
            self._awaited[value.name] = value.folder
            self.damage.pop(value.name, None)
            if value.folder:
                Thread(target=self._borrow, args=(value.name, Path(value.folder)), daemon=True).start()

    def restart(self) -> list[pb.Transfer]:
        """Return the transfers to request on a new stream, the unfinished one first. Stops waiting for neighbors."""
        self._awaited = dict.fromkeys(self._awaited, "")
        partial = [progress for progress in self._assembler.progress if progress.name in self._awaited]
        return partial + [pb.Transfer(name=name) for name in self._awaited if not partial or name != partial[0].name]

    def release(self, names: Iterable[str]) -> None:
        """Forget values, including those still in transit."""
        for name in names:
            self.known.discard(name)
            self.damage.pop(name, None)
            self._awaited.pop(name, None)
            self._assembler.forget(name)

    def clear(self) -> None:
        """Forget all values, because they belong to a previous engine."""
        self.release([*self.known, *self.damage, *self._awaited])
        self._assembler.forget()

    def add(self, chunk: pb.Chunk, announced: bool) -> None:
        """Store a chunk, on the stream's thread. If `announced`, chunks of unannounced values are dropped."""
        if announced and chunk.name not in self._awaited:
            return
        try:
            draft = self._assembler.add(chunk)
            if draft is None:
                (self._folder.path / RECEIVING).write_text(f"{chunk.name}/{chunk.offset}")
                return
            self._folder.publish(chunk.name, draft)
        except (TransferFailed, ValueConflict, SharedMemoryFull, OSError) as error:
            self._finish(chunk.name, str(error))
        else:
            self._finish(chunk.name)

    def _finish(self, name: str, damage: str = "") -> None:
        with suppress(KeyError):
            self.segments.find(self._folder.read(name))
        with self._changed:
            self._awaited.pop(name, None)
            if damage:
                self.damage[name] = damage
            else:
                self.known.add(name)
            self._arrived()

    def _borrow(self, name: str, neighbor: Path) -> None:
        """Hard-link a value as soon as the neighbor has it, or else fetch it from the engine."""
        seen, moved_s = "", monotonic()
        while True:
            with self._changed:
                if not self._awaited.get(name):
                    return
                with suppress(OSError):
                    if self._folder.link(name, neighbor):
                        break
                    mark = (neighbor / RECEIVING).read_text()
                    if mark != seen and mark.startswith(f"{name}/"):
                        seen, moved_s = mark, monotonic()
                if monotonic() - moved_s > STALLED_S or not os.access(neighbor, os.R_OK):
                    self._awaited[name] = ""
                    self._fetch(name)
                    return
            sleep(POLL_S)
        self._finish(name)
