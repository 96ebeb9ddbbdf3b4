"""Gradients through recurrent layers that are in eval mode."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import nn

SCRIPTED_NAMES = ("RNN", "LSTM", "GRU")


def is_recurrent(layer: nn.Module) -> bool:
    """Return whether a GPU runs this layer with cuDNN's recurrent kernels."""
    if isinstance(layer, torch.jit.ScriptModule):
        return getattr(layer, "original_name", "") in SCRIPTED_NAMES
    return isinstance(layer, nn.RNNBase)


@contextmanager
def allow_eval_gradients(module: nn.Module) -> Iterator[None]:
    """Let the block's forward passes be differentiated, whatever the mode of the module's layers.

    cuDNN has no backward pass for a recurrent layer in eval mode, so such a model runs on torch's own kernels. Putting
    the layer into training mode would be faster, but would turn on its dropout and whatever a subclass adds.
    """
    was_enabled = torch.backends.cudnn.enabled
    if any(is_recurrent(layer) and not layer.training for layer in module.modules()):
        torch.backends.cudnn.enabled = False
    try:
        yield
    finally:
        torch.backends.cudnn.enabled = was_enabled
