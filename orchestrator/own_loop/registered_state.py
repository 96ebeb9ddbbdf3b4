"""The objects whose state a new rank copies from a peer."""

from __future__ import annotations

from collections.abc import MutableMapping
from io import BytesIO
from typing import Any

import torch
from torch import Tensor

from ripieno.orchestrator.errors import LoopError
from ripieno.trainers.tensors.safetensors_encoding import Tensors


class RegisteredState:
    """Objects with `state_dict` and `load_state_dict`, and dicts. All ranks register them in the same order."""

    def __init__(self, device: torch.device) -> None:
        self.objects: list[Any] = []
        self._device, self._received = device, list[tuple[str, Tensor]]()

    def add(self, item: Any) -> None:
        if not isinstance(item, MutableMapping) and not (
            hasattr(item, "state_dict") and hasattr(item, "load_state_dict")
        ):
            raise LoopError(
                f"BackupWorkers cannot copy a {type(item).__name__} to a new rank. Pass objects with state_dict and "
                "load_state_dict, and put other values into a dict. A DataLoader goes to `model.share`."
            )
        self.objects.append(item)
        if len(self.objects) <= len(self._received):
            self._load(len(self.objects) - 1)

    def serialize(self, position: object) -> Tensors:
        states = (item.state_dict() if hasattr(item, "state_dict") else dict(item) for item in self.objects)
        header = position, [type(item).__name__ for item in self.objects]
        return {str(index): _save(value) for index, value in enumerate((header, *states))}

    def receive(self, data: Tensors) -> Any:
        """Keep a peer's state for the objects that will be added, and return its `position`."""
        header, *states = data.values()
        position, names = torch.load(BytesIO(header.numpy().data), weights_only=False)
        self._received = list(zip(names, states, strict=True))
        return position

    def load_again(self) -> None:
        """Undo what the script has done on its way into the loop, such as loading an older checkpoint."""
        if (own := [type(item).__name__ for item in self.objects]) != (theirs := [name for name, _ in self._received]):
            raise LoopError(f"this rank has registered {own}, but its peer {theirs}. Register the same on all ranks.")
        for index in range(len(own)):
            self._load(index)
        self._received = []

    def _load(self, index: int) -> None:
        item, data = self.objects[index], BytesIO(self._received[index][1].numpy().data)
        places = {f"{self._device.type}:{number}": str(self._device) for number in range(64)}
        moves_tensors = isinstance(item, torch.nn.Module | torch.optim.Optimizer)
        state = torch.load(data, map_location="cpu" if moves_tensors else places, weights_only=False)
        (item.load_state_dict if hasattr(item, "state_dict") else item.update)(state)


def _save(value: object) -> Tensor:
    torch.save(value, file := BytesIO(), pickle_protocol=4)
    return torch.frombuffer(file.getbuffer(), dtype=torch.uint8)
