"""The architecture parameters (`model.*`) of a search space."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from ripieno.orchestrator.engine.core.messages import Json
from ripieno.orchestrator.engine.spaces.space_discretization import Category, build_config, cover_options
from ripieno.orchestrator.engine.spaces.trial_settings import TrialSettings

MODEL = "model."


def list_covering_architectures(categories: Sequence[Category], training: TrialSettings) -> list[dict[str, Json]]:
    """Return `Task.model` arguments for a few architectures that together cover every option.

    Each option appears once, combined with the largest option of every other parameter (the last one, for options
    without a numeric size). The largest architecture comes last.
    Cost: linear in the number of options, not in the number of architectures.
    """
    largest = [
        max(range(len(category.options)), key=lambda pick: (_measure_size(category.options[pick]), pick))
        for category in categories
    ]
    configs = [config for _, config in cover_options(categories, largest)]
    found: dict[str, dict[str, Json]] = {}
    for config in (*configs, build_config(categories, largest)):
        arguments = training.build_model_arguments(
            {name: value for name, value in config.items() if name.startswith(MODEL)}
        )
        key = json.dumps(arguments, sort_keys=True)
        found.pop(key, None)
        found[key] = arguments
    return list(found.values())


def searches_training(categories: Sequence[Category]) -> bool:
    """Return True if any non-architecture parameter has more than one option."""
    return any(not category.name.startswith(MODEL) and len(category.options) > 1 for category in categories)


def is_size(decision: Category) -> bool:
    """Return True if all options are positive numbers, as those of a width or a depth are."""
    options: Sequence[Any] = decision.options
    return all(type(option) in (int, float) and option > 0 for option in options)


def _measure_size(value: Json) -> float:
    """Return a width, or the sum of a list of widths."""
    if isinstance(value, int | float):
        return value
    return sum(map(_measure_size, value)) if isinstance(value, list) else 0.0
