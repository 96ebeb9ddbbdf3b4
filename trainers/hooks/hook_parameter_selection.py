"""The parameters that `sparse` and `watch` act on."""

from __future__ import annotations

from collections.abc import Sequence
from fnmatch import fnmatchcase

from ripieno.trainers.errors import HookInvalid, describe_unmatched_pattern
from ripieno.trainers.weights.flat_parameter_layout import Layout


def select_parameters(layout: Layout, patterns: Sequence[str], key: str) -> dict[int, str]:
    """Return names by index: the trainable parameters that match a pattern, or by default all with 2+ dimensions.

    Raises:
        HookInvalid: A pattern, or the default, selects nothing. `key` is the spec key for the message.
    """
    names = {number: piece.name for number, piece in enumerate(layout.pieces) if piece.size}
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in names.values()):
            problem = describe_unmatched_pattern(pattern, list(names.values())).replace(
                "parameter", "trainable parameter"
            )
            raise HookInvalid(f"{key}.parameters", f"is invalid: {problem}")
    if patterns:
        return {number: name for number, name in names.items() if any(fnmatchcase(name, p) for p in patterns)}
    if not (matrices := {number: name for number, name in names.items() if len(layout.pieces[number].shape) > 1}):
        raise HookInvalid(
            key,
            "applies by default to trainable parameters with 2 or more dimensions, but the model has none. List "
            f"parameter names in {key}.parameters",
        )
    return matrices
