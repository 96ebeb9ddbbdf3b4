"""The orders that change the trials of a Tune experiment: their checks, and the configuration of an added trial."""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from typing import Any

from ray.tune.schedulers import HyperBandScheduler, PopulationBasedTraining
from ray.tune.search.variant_generator import assign_value, generate_variants, parse_spec_vars

from ripieno._shared.private_names import get_private
from ripieno.orchestrator.search.tune.param_space import ParamSpace, Values
from ripieno.orchestrator.search.tune.tune_trial import TuneTrial
from ripieno.orchestrator.text_formatting import did_you_mean


def find_refusal(scheduler: Any, space: ParamSpace, given: Mapping[str, Any]) -> str:
    """Return the reason why the number of trials cannot change, or a trial cannot have these values, or else ""."""
    if isinstance(scheduler, HyperBandScheduler | PopulationBasedTraining):
        return (
            f"{type(scheduler).__name__} plans with all its trials, so it can neither change their number nor add "
            "one. Finish the search, or change its time budget"
        )
    ranges = _list_ranges(space)
    for name, value in given.items():
        if name not in ranges:
            known = ", ".join(ranges) or "none"
            return f"{name!r} is not among the ranges of param_space ({known}){did_you_mean(name, ranges)}"
        _, domain = ranges[name]
        if not _contains(domain, value):
            return f"{name} is {value!r}, but param_space has {domain.domain_str}. Choose a value in that range"
    return ""


def find_stop_refusal(scheduler: Any, trial: TuneTrial) -> str:
    """Return the reason why a trial cannot be stopped, or else ""."""
    if trial.is_finished():
        return f"trial {trial.number} has already ended. Name a running or paused trial"
    if isinstance(scheduler, PopulationBasedTraining) and get_private(scheduler, "_synch"):
        return (
            f"{type(scheduler).__name__} with synch=True could wait for a stopped trial forever. Finish the search, or "
            "change its time budget"
        )
    return ""


def complete_config(space: ParamSpace, given: Mapping[str, Any]) -> tuple[dict[str, Any], Values]:
    """Return a configuration with the given values, and all its chosen values. A grid gives its first one."""
    ranges = _list_ranges(space)
    values = {ranges[name][0]: value for name, value in given.items()}
    fixed = deepcopy(space.encoded)
    for path, value in values.items():
        assign_value(fixed, path, value)
    drawn, spec = next(generate_variants({"config": fixed}))
    return space.resolve(spec["config"], values | {path[1:]: value for path, value in drawn.items()})[0]


def _list_ranges(space: ParamSpace) -> dict[str, tuple[tuple[Any, ...], Any]]:
    _, domains, grids = parse_spec_vars(space.encoded)
    return {"/".join(map(str, path)): (path, domain) for path, domain in (*domains, *grids)}


def _contains(domain: Any, value: Any) -> bool:
    try:
        return bool(domain.is_valid(value) and domain.cast(value) == value)
    except TypeError, ValueError:
        return False
