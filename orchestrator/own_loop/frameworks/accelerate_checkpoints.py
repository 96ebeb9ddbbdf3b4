"""The automatic checkpoints of a loop that uses Accelerate without backup workers, which are those of `save_state`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from accelerate import Accelerator

from ripieno.orchestrator.own_loop.checkpointing.interfaces import TrainingState
from ripieno.orchestrator.own_loop.frameworks.attribute_replacement import replace_attribute
from ripieno.private_names import get_private

SUBFOLDER = "accelerate"


class AccelerateCheckpoints(TrainingState):
    """The objects that an accelerator has prepared or registered. The script's hooks for its checkpoints run too."""

    registration = "Pass it to `accelerator.register_for_checkpointing`"

    def __init__(self, accelerator: Accelerator) -> None:
        self._accelerator = accelerator

    def list_objects(self) -> list[Any]:
        kinds = ("_models", "_optimizers", "_custom_objects")
        prepared = [item for kind in kinds for item in get_private(self._accelerator, kind)]
        schedulers = [getattr(item, "scheduler", item) for item in get_private(self._accelerator, "_schedulers")]
        return [*prepared, *schedulers]

    def save(self, folder: Path, *, is_lead: bool) -> Any:
        project = self._accelerator.project_configuration
        with (
            replace_attribute(project, "automatic_checkpoint_naming", False),
            replace_attribute(project, "iteration", project.iteration),
        ):
            self._accelerator.save_state(str(folder / SUBFOLDER), safe_serialization=False)  # keeps tied weights
        return {"checkpoints": project.iteration}

    def load(self, folder: Path, own: Any) -> None:
        Accelerator.load_state(self._accelerator, str(folder / SUBFOLDER))  # ours would count it as the script's
        self._accelerator.project_configuration.iteration = own["checkpoints"]
