"""Construction of a task's model, with frozen parameters or as an ensemble."""

from __future__ import annotations

from collections.abc import Mapping
from fnmatch import fnmatchcase
from functools import partial
from typing import Any

from torch import nn

from ripieno.trainers.errors import FreezePatternUnmatched
from ripieno.trainers.merging.ensembles.ensemble import Ensemble, Quantiles, Stacked
from ripieno.trainers.models.activation_checkpointing import enable_checkpointing
from ripieno.trainers.models.reserved_arguments import COVERING, FROZEN, MEMBERS, OUTPUTS, VALUES, strip_freeze_patterns
from ripieno.trainers.models.supernet_module import Supernet
from ripieno.trainers.tasks.task import Task
from ripieno.trainers.weights.complex_parameters import store_complex_as_real
from ripieno.trainers.weights.quantized import prepare_quantized


def build_model(task: Task, arguments: Mapping[str, Any]) -> nn.Module:
    """Build a newly initialized model.

    Args:
        task: The task.
        arguments: Arguments for `task.model`, plus the reserved ones for freezing, ensembles and supernets.
    Returns:
        The task's model, or an ensemble of such models.
    Raises:
        FreezePatternUnmatched: A freeze pattern matches no parameter.
    """
    if COVERING in arguments:
        largest = {name: value for name, value in arguments.items() if name != COVERING}
        changed = (({**largest, **changes}, removed) for changes, removed in arguments[COVERING])
        others = [{name: value for name, value in one.items() if name not in removed} for one, removed in changed]
        return Supernet(partial(build_model, task), [*others, largest])
    if MEMBERS in arguments:
        members = [build_model(task, member) for member in arguments[MEMBERS]]
        is_regression = bool(arguments.get(VALUES))
        if OUTPUTS in arguments:
            if task.quantiles:
                return Quantiles(members, task.quantiles)
            return Stacked(members, arguments[OUTPUTS], is_regression=is_regression)
        return Ensemble(members, is_regression=is_regression)
    model = task.model(**strip_freeze_patterns(arguments))
    for pattern in arguments.get(FROZEN, ()):
        _freeze(model, pattern)
    if isinstance(model, nn.Module):  # the dry run reports anything else
        prepare_quantized(model)
        store_complex_as_real(model)
        if blocks := task._compute.activation_checkpointing:
            enable_checkpointing(model, () if isinstance(blocks, bool) else blocks)
    return model


def _freeze(model: nn.Module, pattern: str) -> None:
    """Freeze the parameters that match a pattern. Raises FreezePatternUnmatched."""
    names = dict(model.named_parameters(remove_duplicate=False))
    matched = [parameter for name, parameter in names.items() if fnmatchcase(name, pattern)]
    if not matched:
        raise FreezePatternUnmatched(pattern, tuple(names))
    for parameter in matched:
        parameter.requires_grad_(False)
