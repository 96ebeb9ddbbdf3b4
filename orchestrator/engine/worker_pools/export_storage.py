"""Storage of what members export. One that can see the run's storage writes its snapshot shard there itself."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.core.messages import EXPORT, Assignment, Cause, Failure, Ref, Result, Work
from ripieno.orchestrator.errors import RipienoError

FOLDER = "folder"
"""The parameter of an export with the folder for its outputs. Its report then has their checksums and sizes."""


@dataclass(slots=True)
class ExportStorage:
    """Stores an export's outputs before its result is reported, so that the engine's thread need not.

    Attributes:
        persist: See `Values.persist`.
        offer: See `PersistedValues.offer`.
        folder: Where the values are stored; "" if workers must upload them.
    """

    persist: Callable[[Collection[Ref]], None] = lambda refs: None
    offer: Callable[[Ref, str, int], None] = lambda ref, checksum, size_bytes: None
    folder: str = ""

    def add_folder(self, assignment: Assignment) -> Assignment:
        """Return an assignment as it is sent to a worker on another host."""
        work = assignment.work
        if work.kind != EXPORT or "shard" not in work.params or not self.folder:
            return assignment
        return assignment._replace(work=work._replace(params={**work.params, FOLDER: self.folder}))

    def remove_files(self, work: Work) -> None:
        """Delete what an export has written, once its result will not come."""
        with suppress(OSError):
            for file in Path(self.folder).glob(f"{work.id}.*") if self.folder and work.kind == EXPORT else ():
                file.unlink()

    def store(self, result: Result) -> Result:
        """Return the result to report for an export. Blocks; may be called from any thread."""
        if not result.report:
            with suppress(OSError, RipienoError):  # the engine tries again, and reports it
                self.persist(list(result.outputs.values()))
            return result
        written = msgspec.msgpack.decode(result.report, type=dict[str, tuple[str, int]])
        outputs = {name: Ref(f"{result.work_id}.{name}") for name in written}
        try:
            for name, ref in outputs.items():
                self.offer(ref, *written[name])
        except OSError as error:  # the worker's host has another folder of that name
            reason, self.folder = f"workers upload their snapshot shards from now on, because {error}", ""
            Warn.RECOVERED.emit("storage_not_shared", worker=result.worker, reason=reason)
            return result._replace(report=b"", failure=Failure(Cause.BAD_REPLY, reason))
        return result._replace(outputs=outputs, report=b"")
