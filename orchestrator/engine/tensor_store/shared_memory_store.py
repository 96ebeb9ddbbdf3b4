"""Values in the shared memory of one host."""

from __future__ import annotations

from collections.abc import Collection

from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.engine.core.messages import Ref
from ripieno.orchestrator.engine.tensor_store.memory_budget import MemoryBudget
from ripieno.orchestrator.engine.tensor_store.persistent_store import PersistedValues
from ripieno.orchestrator.engine.tensor_store.tiered_store import TieredValues


class SharedValues(TieredValues):
    """Values as safetensors files in a shared folder, which every process on the host can map.

    The caller closes the folder. Only the engine persists and releases values.

    Attributes:
        budget: The engine's, which also covers the values that are loaded from storage.
    """

    def __init__(
        self,
        folder: SharedFolder,
        persisted: PersistedValues | None = None,
        kept: PersistedValues | None = None,
        budget: MemoryBudget | None = None,
    ) -> None:
        super().__init__(folder, persisted, kept)
        self.budget = budget

    def release(self, refs: Collection[Ref]) -> None:
        if self.budget:
            self.budget.forget(refs)
        super().release(refs)

    def note_arrival(self, refs: Collection[Ref]) -> None:
        """Count values that have come into memory outside the event loop, and keep the budget."""
        if self.budget:
            self.budget.note_use(refs)
            self.budget.enforce()

    def _load_from_storage(self, ref: Ref) -> None:
        super()._load_from_storage(ref)
        self.note_arrival([ref])
