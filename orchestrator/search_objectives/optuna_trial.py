"""The argument of an Optuna objective: a real `optuna.Trial` in a study that holds the search's history."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import optuna
from optuna.distributions import (
    BaseDistribution,
    CategoricalDistribution,
    check_distribution_compatibility,
    distribution_to_json,
    json_to_distribution,
)
from optuna.samplers import BaseSampler
from optuna.trial import FrozenTrial, TrialState

from ripieno.orchestrator.search_objectives.python_values import PythonValues
from ripieno.orchestrator.search_objectives.trial_api import UNNAMED, Report, TrialLink
from ripieno.orchestrator.searching.nsga2_sampler import SteadyStateNsga2
from ripieno.orchestrator.searching.optuna_adapter import HistoryStorage, silence_optuna, to_scalar, use_scipy_cdfs

MAX_ATTRIBUTE_CHARS = 1 << 20


class LinkedTrial(optuna.Trial):
    """A trial that samples in this process, and leaves pruning to the search.

    Args:
        study: The parameter `study` of the work item; see `optuna_objective_study`.
        fixed: Values from `search.enqueue`, or from an earlier attempt at this trial.
        record: Sends additions to the trial's `TrialDetails`.
    """

    def __init__(
        self,
        link: TrialLink,
        study: Mapping[str, Any],
        fixed: dict[str, Any],
        record: Callable[[dict[str, dict[str, Any]]], None],
    ) -> None:
        self._link, self._record, self._values, self._is_pruned = link, record, PythonValues(), False
        self._history, self._attribute_chars = _build_history(study), dict[str, int]()
        storage, sampler = HistoryStorage(self._history), _make_sampler(study["sampler"], study["seed"])
        with silence_optuna():
            local = optuna.create_study(storage=storage, sampler=sampler, directions=study["directions"])
        self._given = fixed
        super().__init__(local, storage.create_new_trial(storage.get_study_id_from_name(local.study_name)))
        self._cached_frozen_trial.number = link.trial.number
        local.stop = lambda: record({"requests": {"stop": True}})  # type: ignore[method-assign]

    @property
    def params(self) -> dict[str, Any]:
        return {name: self._decode(name, value) for name, value in super().params.items()}

    def report(self, value: float, step: int) -> None:
        is_new = int(step) not in self._cached_frozen_trial.intermediate_values
        super().report(value, step)
        if is_new:
            self._is_pruned |= self._link.deliver(Report({UNNAMED: float(value)}, float(int(step))))

    def should_prune(self) -> bool:
        return self._is_pruned

    def set_user_attr(self, key: str, value: Any) -> None:
        text = json.dumps(_to_plain(value), default=repr)
        self._attribute_chars[key] = len(text)
        if sum(self._attribute_chars.values()) > MAX_ATTRIBUTE_CHARS:
            raise ValueError(f"with {key!r}, the user attributes exceed 1 MiB. Save it in ripieno.get_trial().folder")
        super().set_user_attr(key, value)
        self._record({"attributes": {str(key): text}})

    def set_constraint(self, key: str, value: float) -> None:
        raise NotImplementedError("Ripieno does not support Trial.set_constraint. Raise optuna.TrialPruned instead")

    def _suggest(self, name: str, distribution: BaseDistribution) -> Any:
        """Sample a value for any of the `suggest_*` methods."""
        if isinstance(distribution, CategoricalDistribution):
            options = (self._values.encode_value(name, option) for option in distribution.choices)
            distribution = CategoricalDistribution([*map(to_scalar, options)])
        if name in self._cached_frozen_trial.params:
            return self._decode(name, super()._suggest(name, distribution))
        self._adapt_history(name, distribution)
        if name in self._given:
            self._fixed_params[name] = to_scalar(self._given[name])
        with use_scipy_cdfs():
            value = super()._suggest(name, distribution)
        plain = value.item() if hasattr(value, "item") else value
        self._record({"config": {name: plain}, "distributions": {name: distribution_to_json(distribution)}})
        return self._decode(name, value)

    def _decode(self, name: str, value: Any) -> Any:
        options = self._values.originals.get(name, {})
        return options.get(json.dumps(value), options.get(value, value)) if options else value

    def _adapt_history(self, name: str, distribution: BaseDistribution) -> None:
        """Fit earlier trials to a parameter whose choices or scale have changed, which Optuna would reject."""
        for trial in self._history:
            try:
                check_distribution_compatibility(trial.distributions.get(name, distribution), distribution)
            except ValueError:
                (self._relative_params or {}).pop(name, None)
                value = trial.params.pop(name)
                del trial.distributions[name]
                with suppress(ValueError):
                    if distribution._contains(distribution.to_internal_repr(value)):
                        trial.params[name], trial.distributions[name] = value, distribution


def _to_plain(value: Any) -> Any:
    """Convert arrays, tensors and the keys of dicts for JSON."""
    if isinstance(value, Mapping):
        return {str(_to_plain(key)): _to_plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [*map(_to_plain, value)]
    return value.tolist() if hasattr(type(value), "tolist") else value


def _make_sampler(options: Mapping[str, Any], seed: int) -> BaseSampler:
    match options["name"]:
        case "tpe":
            candidates = {"n_ei_candidates": options["candidates"]} if "candidates" in options else {}
            return optuna.samplers.TPESampler(seed=seed, n_startup_trials=options["startup"], **candidates)
        case "gp":
            return optuna.samplers.GPSampler(seed=seed, n_startup_trials=options["startup"])
        case "nsga2":
            return SteadyStateNsga2(population_size=options["population"], seed=seed)
    return optuna.samplers.RandomSampler(seed)


def _build_history(study: Mapping[str, Any]) -> Sequence[FrozenTrial]:
    distributions = [json_to_distribution(text) for text in study["distributions"]]
    return [
        FrozenTrial(
            number=number,
            trial_id=number + 1,
            state=TrialState[state],
            value=None,
            values=values or None,
            datetime_start=None,
            datetime_complete=None,
            params={name: value for name, (value, _) in params.items()},
            distributions={name: distributions[index] for name, (_, index) in params.items()},
            user_attrs={},
            system_attrs={},
            intermediate_values={int(step): values[0]} if state == "PRUNED" and values else {},
        )
        for number, state, values, step, params in study["trials"]
    ]
