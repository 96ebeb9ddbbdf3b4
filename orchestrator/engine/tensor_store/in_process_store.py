"""An in-process value store for tests, simulations and replays."""

from collections.abc import Iterable, Sequence

from ripieno.cluster.shared_memory import Bytes, Draft, ValueConflict
from ripieno.orchestrator.engine.tensor_store.persistent_store import PersistedValues
from ripieno.orchestrator.engine.tensor_store.tiered_store import TieredValues


class MemoryValues(TieredValues):
    """Values stored as encoded bytes in a dict, so they cannot be modified after `put`."""

    def __init__(self, persisted: PersistedValues | None = None, kept: PersistedValues | None = None) -> None:
        super().__init__(_MemoryBuffers(), persisted, kept)


class _MemoryBuffers:
    def __init__(self) -> None:
        self._values: dict[str, bytes] = {}

    def write(self, name: str, parts: Sequence[Bytes]) -> None:
        data = b"".join(parts)
        if self._values.setdefault(name, data) != data:
            raise ValueConflict(name)

    def draft(self, size_bytes: int) -> Draft:
        return Draft(memoryview(bytearray(size_bytes)), None)

    def publish(self, name: str, draft: Draft) -> None:
        self.write(name, [draft.buffer])

    def read(self, name: str) -> memoryview:
        return memoryview(self._values[name])

    def __contains__(self, name: str) -> bool:
        return name in self._values

    def names(self) -> list[str]:
        return list(self._values)

    def trim(self) -> None:
        """Do nothing, because removed buffers are freed at once."""

    def remove(self, names: Iterable[str]) -> None:
        for name in names:
            self._values.pop(name, None)
