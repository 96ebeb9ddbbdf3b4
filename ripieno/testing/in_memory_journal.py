"""An in-memory journal for tests and simulations."""

from collections.abc import Iterator

from ripieno.orchestrator.engine.journal.record_serialization import decode, encode
from ripieno.orchestrator.engine.journal.records import Record, Resumed, Started
from ripieno.orchestrator.errors import JournalDamaged


class MemoryJournal:
    """A journal backed by a list of encoded records, so it rejects the same values as a file.

    After a simulated crash, the next engine receives the same object.

    Attributes:
        position: Number of records ever appended.
        fence: Fencing number of the engine that writes the next Started or Resumed record.
    """

    def __init__(self) -> None:
        self._records: list[bytes | None] = []  # None marks a discarded record
        self.fence = 1

    @property
    def position(self) -> int:
        return len(self._records)

    def append(self, record: Record) -> None:
        self._records.append(encode(record))
        if isinstance(record, Started | Resumed):
            self.fence += 1

    def records(self, since: int = 0) -> Iterator[Record]:
        for position in range(since, len(self._records)):
            data = self._records[position]
            if data is None:
                raise JournalDamaged("the journal in memory", 0, f"record {position} was discarded")
            yield decode(data)

    def forget(self, before: int) -> None:
        """Discard the records before a position, except the first. Positions do not change."""
        for position in range(1, min(before, len(self._records))):
            self._records[position] = None

    def sync(self) -> None:
        pass

    def close(self) -> None:
        pass
