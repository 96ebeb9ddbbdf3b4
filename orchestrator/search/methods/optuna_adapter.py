"""Adapter that runs Optuna's samplers on our own trial history."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from threading import Lock
from typing import Any

import optuna
from optuna.distributions import BaseDistribution, CategoricalDistribution, FloatDistribution, IntDistribution
from optuna.samplers import BaseSampler
from optuna.storages import BaseStorage, InMemoryStorage
from optuna.trial import FrozenTrial, Trial, TrialState

from ripieno.orchestrator.engine.core.messages import Json
from ripieno.orchestrator.engine.spaces.search_space import Choice, Config, Float, Parameter, Space
from ripieno.orchestrator.engine.spaces.trial_score import WORST
from ripieno.orchestrator.search.methods.searcher_interface import TrialRecord

_CDF_NAMES = ("_log_ndtr", "_ndtr")
_CDF_LOCK, _LOG_LOCK = Lock(), Lock()


@contextmanager
def silence_optuna() -> Iterator[None]:
    """Hide Optuna's log inside this context only. It would announce a new study for every suggestion."""
    with _LOG_LOCK:
        level = (log := optuna.logging.get_logger("optuna")).level
        log.setLevel(optuna.logging.ERROR)
        try:
            yield
        finally:
            log.setLevel(level)


@contextmanager
def use_scipy_cdfs() -> Iterator[None]:
    """Let Optuna use SciPy's normal CDFs inside this context only, which halves TPE's time.

    The results differ from Optuna's own in the last digits.
    """
    from scipy import special  # a search whose trials are all random need not import it

    functions = getattr(sys.modules.get("optuna.samplers._tpe._truncnorm"), "__dict__", {})  # private, so optional
    with _CDF_LOCK:
        original = {name: value for name, value in functions.items() if name in _CDF_NAMES}
        functions.update({name: getattr(special, name[1:]) for name in original})
        try:
            yield
        finally:
            functions.update(original)


@silence_optuna()
def suggest_with_optuna(sampler: BaseSampler, space: Space, history: Sequence[TrialRecord]) -> Config:
    """Return the suggestion of a new sampler for this history.

    Cost: about 4 µs per trial in the history, plus the sampler's own time.
    """
    config: dict[str, Json] = {}
    study = build_study(space, history, sampler)
    speed_up_space_inference(sampler, study)
    with use_scipy_cdfs():
        _suggest(space.parameters, study.ask(), "", config)
    return config


def speed_up_space_inference(sampler: BaseSampler, study: optuna.Study) -> None:
    """Speed up the sampler's search space inference, which takes a quarter of each suggestion.

    Optuna compares the distributions of all trials. Here equal names imply equal distributions, so one trial per set of
    names gives the same result.
    """
    ended = study.get_trials(deepcopy=False, states=(TrialState.COMPLETE,))
    examples = list({tuple(trial.params): trial for trial in ended}.values())
    small_study = optuna.create_study(directions=study.directions, storage=HistoryStorage(examples))
    infer = sampler.infer_relative_search_space
    sampler.infer_relative_search_space = lambda study, trial: infer(small_study, trial)  # type: ignore[method-assign]


def build_study(space: Space, history: Sequence[TrialRecord], sampler: BaseSampler | None = None) -> optuna.Study:
    """Build a maximizing study. Diverged and failed trials get the worst scores of the other trials."""
    scores = [(record.score, *record.others) for record in history if record.score is not None and record.score > WORST]
    worst_scores = [min(scores_) for scores_ in zip(*scores, strict=True)] or [0.0]
    ranges = dict(_iterate_distributions(space.parameters, ""))
    trials = [
        _make_frozen_trial(number, record, worst_scores, ranges, space)
        for number, record in enumerate(history, start=1)
    ]
    return optuna.create_study(
        directions=["maximize"] * len(worst_scores), sampler=sampler, storage=HistoryStorage(trials)
    )


def to_scalar(option: Any) -> Any:
    """Return a JSON value as an option that Optuna can store."""
    return json.dumps(option) if isinstance(option, list | dict) else option


class HistoryStorage(InMemoryStorage):
    """Storage for one study in which the given trials precede its own trial 0. Nothing is copied."""

    def __init__(self, trials: Sequence[FrozenTrial]) -> None:
        super().__init__()
        self._trials = trials

    def get_all_trials(self, study_id: int, deepcopy: bool = True, states: Any = None) -> list[FrozenTrial]:
        stored = super().get_all_trials(study_id, deepcopy, states)
        return [*(trial for trial in self._trials if states is None or trial.state in states), *stored]

    get_best_trial = BaseStorage.get_best_trial  # looks at all trials


def _make_frozen_trial(
    number: int,
    record: TrialRecord,
    worst_scores: Sequence[float],
    ranges: Mapping[str, BaseDistribution],
    space: Space,
) -> FrozenTrial:
    values = dict(_iterate_values(space.parameters, record.config, ""))
    scores = None if record.score is None else (record.score, *record.others) if record.score > WORST else worst_scores
    return FrozenTrial(
        number=number,
        trial_id=number,
        state=TrialState.RUNNING if record.score is None else TrialState.COMPLETE,
        value=None,  # single-objective field, superseded by `values`
        values=scores,
        datetime_start=None,
        datetime_complete=None,
        params=values,
        distributions={name: ranges[name] for name in values},
        user_attrs={},
        system_attrs={},
        intermediate_values={},
    )


def _suggest(parameters: Sequence[Parameter], trial: Trial, above: str, config: dict[str, Json]) -> None:
    for parameter in parameters:
        name, domain = above + parameter.name, parameter.domain
        if isinstance(domain, Choice):
            number = int(trial.suggest_categorical(name, tuple(range(len(domain.options)))))
            config[parameter.name] = domain.options[number].value
            _suggest(domain.options[number].then, trial, f"{name}={number} ", config)
        elif isinstance(domain, Float):
            config[parameter.name] = trial.suggest_float(name, domain.low, domain.high, log=domain.log)
        else:
            config[parameter.name] = trial.suggest_int(name, domain.low, domain.high, log=domain.log)


def _iterate_values(parameters: Sequence[Parameter], config: Config, above: str) -> Iterator[tuple[str, Any]]:
    """Yield Optuna's name and value for each parameter of a configuration. Options are passed as indices."""
    for parameter in parameters:
        name, domain, value = above + parameter.name, parameter.domain, config[parameter.name]
        if isinstance(domain, Choice):
            number = domain.index(value)
            yield name, number
            yield from _iterate_values(domain.options[number].then, config, f"{name}={number} ")
        else:
            yield name, value


def _iterate_distributions(parameters: Sequence[Parameter], above: str) -> Iterator[tuple[str, BaseDistribution]]:
    """Yield Optuna's name and distribution for every parameter, conditional ones included."""
    for parameter in parameters:
        name, domain = above + parameter.name, parameter.domain
        if isinstance(domain, Choice):
            yield name, CategoricalDistribution(tuple(range(len(domain.options))))
            for number, option in enumerate(domain.options):
                yield from _iterate_distributions(option.then, f"{name}={number} ")
        elif isinstance(domain, Float):
            yield name, FloatDistribution(domain.low, domain.high, log=domain.log)
        else:
            yield name, IntDistribution(domain.low, domain.high, log=domain.log)
