"""A bound on the memory that the state of simulated clients takes, however many there are."""

from __future__ import annotations

from collections.abc import Iterable, Set

from ripieno.orchestrator.engine.core.engine_interfaces import Values
from ripieno.orchestrator.engine.core.messages import Ref

MAX_BYTES = 128 << 20
STATE_OUTPUT = "own"  # with the suffix ".<client>" in a bundle


class ClientStateSpill:
    """Moves the least recently used client states to storage, and back when a work item needs them.

    Attributes:
        stored: The live states that this has written, which storage must keep although no snapshot may name them.
    """

    def __init__(self, values: Values) -> None:
        self._values = values
        self._sizes: dict[Ref, int] = {}  # of the states in memory, oldest first
        self._total_bytes = 0
        self.stored: set[Ref] = set()

    def load(self, refs: Iterable[Ref]) -> None:
        """Bring the states among these values into memory, and mark them as just used."""
        for ref in refs:
            if ref.split(".")[1:2] == [STATE_OUTPUT] and ref in self._values:  # another host may still hold it
                self._total_bytes -= self._sizes.pop(ref, 0)
                self._sizes[ref] = sum(tensor.nbytes for tensor in self._values.get(ref).values())
                self._total_bytes += self._sizes[ref]

    def forget(self, refs: Set[Ref]) -> None:
        """Stop counting values that nothing needs any more."""
        self.stored -= refs
        self._total_bytes -= sum(self._sizes.pop(ref, 0) for ref in refs)

    @property
    def is_full(self) -> bool:
        return self._total_bytes > MAX_BYTES

    def spill(self, busy: Set[Ref]) -> None:
        """Free half of the allowed memory, but leave the `busy` values in it."""
        leaving = []
        for ref in [ref for ref in self._sizes if ref not in busy]:
            if self._total_bytes <= MAX_BYTES // 2:
                break
            self._total_bytes -= self._sizes.pop(ref)
            leaving.append(ref)
        self._values.persist(leaving)
        self._values.release(leaving)
        self.stored.update(leaving)
