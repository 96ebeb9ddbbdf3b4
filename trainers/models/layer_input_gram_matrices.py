"""Gram matrices of the inputs of a model's linear and convolutional layers."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn
from torch.nn.functional import unfold

Layers: TypeAlias = Mapping[str, nn.Linear | nn.Conv2d]
"""Layers keyed by the name of their weight."""


def find_linear_layers(module: nn.Module) -> Layers:
    """Return the layers that compute a matrix product plus a bias."""
    return {
        f"{name}.weight" if name else "weight": layer
        for name, layer in module.named_modules()
        if isinstance(layer, nn.Linear) or (isinstance(layer, nn.Conv2d) and _is_plain_convolution(layer))
    }


@contextmanager
def record_input_grams(layers: Layers) -> Iterator[Mapping[str, Tensor]]:
    """Accumulate XᵀX of each layer's inputs as float32 [n, n] on the CPU, keyed by weight name.

    Entries are ordered by first call; layers that are never called have none. For a convolution, X has one row per
    kernel position.

    Cost: one matrix product per call, n/outputs times the cost of the layer itself.
    """
    grams: dict[str, Tensor] = {}
    hooks = [layer.register_forward_pre_hook(partial(_accumulate_gram, grams, name)) for name, layer in layers.items()]
    try:
        yield grams
    finally:
        for hook in hooks:
            hook.remove()


def _is_plain_convolution(layer: nn.Conv2d) -> bool:
    return layer.groups == 1 and not isinstance(layer.padding, str) and layer.padding_mode == "zeros"


def _accumulate_gram(grams: dict[str, Tensor], name: str, layer: nn.Linear | nn.Conv2d, args: tuple[Any, ...]) -> None:
    with torch.no_grad():
        inputs = args[0].float()
        if isinstance(layer, nn.Conv2d):
            assert not isinstance(layer.padding, str)
            patches = unfold(inputs, layer.kernel_size, layer.dilation, layer.padding, layer.stride)
            inputs = patches.transpose(1, 2)
        rows = inputs.reshape(-1, inputs.shape[-1])
        gram = (rows.T @ rows).cpu()
        grams[name] = grams[name].add_(gram) if name in grams else gram
