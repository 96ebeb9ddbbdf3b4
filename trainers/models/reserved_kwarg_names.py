"""Reserved model arguments. Their names contain a dot, so they cannot clash with a task's own."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

MEMBERS = "ensemble.members"
"""Makes the model an ensemble: a list with each member's arguments."""

VALUES = "ensemble.values"
"""Set to 1 if the ensemble's members are regression models."""

KIND = "ensemble.kind"
"""The position in `OUTPUT_KINDS` of what the members return, if those are probabilities or independent logits."""

OUTPUTS = "ensemble.outputs"
"""Number of outputs, if the ensemble has separate member weights for each output."""

COVERING = "supernet.covering"
"""Makes the model a supernet. The other arguments are those of its largest architecture, and this one lists further
architectures as pairs of changed arguments and removed names."""

FROZEN = "frozen.parameters"
"""Glob patterns of the parameters to freeze."""

UNCONFIGURED = "not in configure_optimizers"
"""As a pattern to freeze: the parameters that the task's own optimizer leaves out."""


def strip_freeze_patterns(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments without the freeze patterns, which do not matter after training."""
    own = {name: value for name, value in arguments.items() if name != FROZEN}
    return {**own, MEMBERS: [strip_freeze_patterns(member) for member in own[MEMBERS]]} if MEMBERS in own else own
