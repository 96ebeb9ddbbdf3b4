"""The trials of any search as an Optuna study."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from typing import Any

import optuna
from optuna.distributions import (
    BaseDistribution,
    CategoricalDistribution,
    FloatDistribution,
    IntDistribution,
    json_to_distribution,
)

from ripieno.orchestrator.engine.spaces.search_space import Choice, Domain, Float, Int, Parameter, Space
from ripieno.orchestrator.engine.spaces.space_parsing import read_space, walk_parameters
from ripieno.orchestrator.engine.spaces.trial_score import WORST
from ripieno.orchestrator.search.methods.optuna_adapter import silence_optuna, to_scalar
from ripieno.orchestrator.search.strategy.optuna_objective_study import STATES
from ripieno.orchestrator.search.strategy.trial_records import Status, Trial
from ripieno.orchestrator.spec import Search


def convert_to_study(search: Search, trials: Sequence[Trial], started: datetime, **options: Any) -> optuna.Study:
    """Create a study with `optuna.create_study(**options)`, and add the trials of a run that began at `started`."""
    ranges = {item.name: _to_distribution(item.domain) for item in infer_space(search, trials).parameters}
    directions: Any = [f"{mode}imize" for mode in (search.direction, *search.objectives.values())]
    with silence_optuna():
        study = optuna.create_study(directions=directions, **options)
    for trial in trials:
        state = STATES.get(Status.STOPPED if trial.status is Status.WAITING else trial.status, "FAIL")
        has_values = trial.score > WORST and state != "FAIL"
        whole_steps = all(float(step).is_integer() for step, _ in trial.points)
        frozen = optuna.trial.create_trial(
            state=optuna.trial.TrialState[state],
            values=trial.list_values(search.direction, search.objectives) if has_values else None,
            params={name: to_scalar(value) for name, value in trial.config.items()},
            distributions={name: ranges[name] for name in trial.config},
            user_attrs={**trial.others, **{name: json.loads(text) for name, text in trial.attributes.items()}},
            system_attrs={"fail_reason": trial.cause} if state == "FAIL" else _read_constraints(trial),
            intermediate_values={int(x) if whole_steps else n: y for n, (x, y) in enumerate(trial.points, start=1)},
        )
        frozen.datetime_start = started + timedelta(seconds=trial.began_s)
        if state != "RUNNING":
            frozen.datetime_complete = started + timedelta(seconds=max(trial.began_s, trial.ended_s))
        study.add_trial(frozen)
    return study


def _read_constraints(trial: Trial) -> dict[str, Any]:
    attributes = json.loads(trial.optuna)["system_attrs"] if trial.optuna else {}
    return {key: value for key, value in attributes.items() if key.startswith("constraints")}


def infer_space(search: Search, trials: Sequence[Trial]) -> Space:
    """Return a space without conditions, in which each parameter's range holds its values in all trials."""
    declared = dict(_list_domains(search, trials))
    values: dict[str, list[Any]] = {}
    for trial in trials:
        for name, value in trial.config.items():
            values.setdefault(name, []).append(value)
    return Space(tuple(Parameter(name, _widen(declared.get(name), seen)) for name, seen in values.items()))


def _list_domains(search: Search, trials: Sequence[Trial]) -> Iterator[tuple[str, Domain]]:
    yield from ((parameter.name, parameter.domain) for _, parameter in walk_parameters(read_space(search.space)[0]))
    for name, text in {name: text for trial in trials for name, text in trial.distributions.items()}.items():
        match json_to_distribution(text):
            case CategoricalDistribution(choices=choices):
                yield name, Choice.of(*choices)
            case IntDistribution(low=low, high=high, log=log):
                yield name, Int(low, high, log)
            case FloatDistribution(low=low, high=high, log=log):
                yield name, Float(low, high, log)


def _widen(domain: Domain | None, values: Sequence[Any]) -> Domain:
    if isinstance(domain, Choice) or not all(type(value) in (int, float) for value in values):
        options = [option.value for option in domain.options] if isinstance(domain, Choice) else []
        return Choice.of(*{json.dumps(value): value for value in (*options, *values)}.values())
    bounds = [*values, *((domain.low, domain.high) if domain else ())]
    kind = Int if all(type(bound) is int for bound in bounds) else Float
    return kind(min(bounds), max(bounds), bool(domain and domain.log and min(bounds) > 0))


def _to_distribution(domain: Domain) -> BaseDistribution:
    if isinstance(domain, Choice):
        return CategoricalDistribution([to_scalar(option.value) for option in domain.options])
    if isinstance(domain, Int):
        return IntDistribution(domain.low, domain.high, log=domain.log)
    return FloatDistribution(domain.low, domain.high, log=domain.log)
