"""The preflight check that AutoHAS can slice the layers whose size it searches."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from ripieno.orchestrator.spec.validation_errors import Violation, reject
from ripieno.trainers.models.reserved_kwarg_names import strip_freeze_patterns

if TYPE_CHECKING:
    from torch import nn

    from ripieno.trainers import Task


def check_sliceable(task: Task, architectures: Sequence[Mapping[str, Any]]) -> Iterator[Violation]:
    """Reject a layer with packed weights that cannot be found, if its size differs between architectures.

    Cost: one call of model() for each architecture, on the meta device if the model allows it.
    """
    from ripieno.trainers.models.packed_weights import explain_unsliceable

    known: dict[tuple[str, str], list[Any]] = {}
    for arguments in architectures:
        model = _build_model(task, arguments)
        for name, layer in model.named_modules() if model is not None else ():
            if reason := explain_unsliceable(layer):
                shapes = [parameter.shape for parameter in layer.parameters()]
                if any(map(tuple.__ne__, known.setdefault((name, reason), shapes), shapes)):
                    why = (
                        f"changes the size of the layer {name or 'that is the model'}, {reason}, which autohas cannot "
                        "slice to share weights. Use a plain layer, or set search.method.autohas.weights to `fresh`."
                    )
                    yield reject(("search", "space"), why, ("search", "method"))
                    return


def _build_model(task: Task, arguments: Mapping[str, Any]) -> nn.Module | None:
    """Return None if there is no such model, which other checks report."""
    import torch

    for device in ("meta", "cpu"):
        try:
            with torch.device(device), torch.random.fork_rng([]), warnings.catch_warnings(action="ignore"):
                model = task.model(**strip_freeze_patterns(arguments))
        except Exception:  # from the user's code
            continue
        return model if isinstance(model, torch.nn.Module) else None
    return None
