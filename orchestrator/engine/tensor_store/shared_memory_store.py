"""Values in the shared memory of one host."""

from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.engine.tensor_store.persistent_store import PersistedValues
from ripieno.orchestrator.engine.tensor_store.tiered_store import TieredValues


class SharedValues(TieredValues):
    """Values as safetensors files in a shared folder, which every process on the host can map.

    The caller closes the folder. Only the engine persists and releases values.
    """

    def __init__(
        self, folder: SharedFolder, persisted: PersistedValues | None = None, kept: PersistedValues | None = None
    ) -> None:
        super().__init__(folder, persisted, kept)
