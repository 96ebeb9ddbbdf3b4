"""The tensors of a model that no gradient updates. If a pass changes one, it depends on a rank's number of passes."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from torch import Tensor, nn

from ripieno.trainers.tensors.checksums import sum_bits


def list_frozen_parameters(model: nn.Module) -> dict[str, Tensor]:
    """Return the frozen parameters, except sharded and quantized ones."""
    return {
        name: parameter
        for name, parameter in model.named_parameters()
        if type(parameter) is nn.Parameter and not parameter.requires_grad
    }


def list_training_buffers(model: nn.Module) -> dict[str, Tensor]:
    """Return the buffers that a loss may depend on. A norm's running statistics are used only for evaluation."""
    return {
        f"{prefix}.{name}".lstrip("."): buffer
        for prefix, module in model.named_modules()
        if not hasattr(module, "track_running_stats")
        for name, buffer in module.named_buffers(recurse=False)
        if type(buffer) is Tensor and buffer.is_floating_point() and not (buffer.is_sparse or buffer.is_meta)
    }


class ChangeWatch:
    """Compares the tensors that a function lists with their values at the start."""

    def __init__(self, model: nn.Module, list_tensors: Callable[[nn.Module], Mapping[str, Tensor]]) -> None:
        self._model = model
        self._list_tensors = list_tensors
        self._before = self._take_checksums()

    def find_changed(self) -> str:
        """Return the name of a tensor that has changed, or "". One with another size is a cache that has grown."""
        after = self._take_checksums()
        return next((key[0] for key, value in after.items() if self._before.get(key, value) != value), "")

    def _take_checksums(self) -> dict[tuple[str, int], int]:
        tensors = self._list_tensors(self._model)
        return {(name, tensor.numel()): int(sum_bits([tensor.detach()])) for name, tensor in tensors.items()}
