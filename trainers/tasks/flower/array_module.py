"""A module that only holds a Flower app's arrays, for apps whose weights do not come from a torch model."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NoReturn

from torch import Tensor, nn


class ArrayModule(nn.Module):
    """Tensors under their own names. Those with the dtype of the largest floating-point one are the parameters.

    Attributes:
        array_names: The names in the app's order, which may differ from that of `state_dict`.
    """

    def __init__(self, arrays: Mapping[str, Tensor]) -> None:
        super().__init__()
        self.array_names = tuple(arrays)
        floating = [tensor for tensor in arrays.values() if tensor.is_floating_point()]
        dtype = max(floating, key=Tensor.numel).dtype if floating else None
        for name, tensor in arrays.items():
            *path, last = name.split(".")
            owner: nn.Module = self
            for part in path:
                if part not in dict(owner.named_children()):
                    owner.add_module(part, nn.Module())
                owner = owner.get_submodule(part)
            if tensor.dtype == dtype:
                owner.register_parameter(last, nn.Parameter(tensor))
            else:
                owner.register_buffer(last, tensor)

    def forward(self, *args: object, **kwargs: object) -> NoReturn:
        raise TypeError("the Flower app's arrays cannot be run. Set initial_parameters to the model's class")


def read_arrays(model: nn.Module) -> dict[str, Tensor]:
    """Return a model's state dict in the order that the app expects."""
    state = model.state_dict()
    return {name: state[name] for name in model.array_names} if isinstance(model, ArrayModule) else state
