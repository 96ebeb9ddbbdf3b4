"""The scores in a model's outputs and their meaning, for the default loss, metrics and predictions."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor, nn


def get_logits(outputs: Any) -> Any:
    """Return the entry or attribute `logits`, as in transformers' outputs, or else the outputs themselves."""
    if isinstance(outputs, Tensor):
        return outputs
    return outputs.get("logits", outputs) if isinstance(outputs, Mapping) else getattr(outputs, "logits", outputs)


def get_class_scores(outputs: Any) -> Any:
    """Return scores [B, classes, …]. `logits` with three dimensions are [B, tokens, classes], as in transformers."""
    logits = get_logits(outputs)
    is_per_token = logits is not outputs and logits.dim() == 3
    return logits.transpose(1, 2) if is_per_token else logits


def is_transformers_output(outputs: Any) -> bool:
    """Return whether this is a `ModelOutput`, without importing transformers."""
    return isinstance(outputs, Mapping) and hasattr(outputs, "to_tuple")


def get_config(model: nn.Module) -> Any:
    """Return the configuration of a transformers model, which may be inside a wrapper."""
    return next(module.config for module in model.modules() if hasattr(module, "config"))
