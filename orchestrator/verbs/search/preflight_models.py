"""Preflight check that every model of a search can be constructed, using the meta device."""

from __future__ import annotations

import json
import warnings
from collections.abc import Iterator, Mapping
from time import monotonic
from typing import TYPE_CHECKING, Any

from ripieno.orchestrator.searching.space import Space
from ripieno.orchestrator.searching.space_discretization import cover_options, discretize
from ripieno.orchestrator.searching.space_parsing import walk_parameters
from ripieno.orchestrator.searching.trial_settings import TrialSettings
from ripieno.orchestrator.spec.validation_errors import Keys, Violation, format_keys
from ripieno.trainers.models.reserved_arguments import strip_freeze_patterns

if TYPE_CHECKING:
    from ripieno.trainers import Task

BUDGET_S = 5.0
"""Time budget for constructing models. The rest fail in their trials, if at all."""

ARGUMENT_ERRORS = (ArithmeticError, AssertionError, AttributeError, LookupError, TypeError, ValueError)
"""Exceptions that indicate a wrong argument. Others may be caused by the meta device."""


def check_search_models(task: Task, training: TrialSettings, space: Space) -> Iterator[Violation]:
    """Yield an error for each choice or range end under `model` that the task's model() rejects.

    Models are built on torch's meta device, which has shapes but no weights. Limitations of that device are ignored.
    Cost: one call of model() for each value.
    """
    from ripieno.trainers.tasks.task_loading import require_model_arguments

    keys: list[Keys] = [("search", "space", *place) for place, _ in walk_parameters(space)]
    searched = {str(place[-1]).split(".")[1] for place in keys if str(place[-1]).startswith("model.")}
    try:
        require_model_arguments(task, {*strip_freeze_patterns(training.model), *searched})
    except (Exception, SystemExit):  # already reported
        return
    categories = discretize(space, 2)
    checked: set[str] = set()
    start_s = monotonic()
    for number, config in cover_options(categories):
        if monotonic() - start_s > BUDGET_S:
            return
        name, arguments = categories[number].name, training.build_model_arguments(config)
        if (
            not name.startswith("model.")
            or not space.allows(config)
            or (text := json.dumps(arguments, sort_keys=True)) in checked
        ):
            continue
        checked.add(text)
        if raised := _try_model(task, arguments):
            call = f"{type(task).__name__}.model({name.removeprefix('model.')}={config[name]!r})"
            yield Violation((keys[number], ("task",)), f"{format_keys(keys[number])}: {call} raises {raised}.")


def _try_model(task: Task, arguments: Mapping[str, Any]) -> str:
    """Return the exception that model() raises for these arguments, or ""."""
    import torch

    try:
        with torch.device("meta"), warnings.catch_warnings(action="ignore"):
            task.model(**strip_freeze_patterns(arguments))
    except ARGUMENT_ERRORS as error:
        description = f"{type(error).__name__}: {' '.join(str(error).split())}".rstrip(".")
        return "" if "meta" in description else description
    except Exception:  # not certainly the user's error
        return ""
    return ""
