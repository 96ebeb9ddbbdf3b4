"""The argument of an Optuna objective whose study is in the script's process; see `optuna_study_advisor`."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from time import monotonic, sleep
from types import SimpleNamespace
from typing import Any

import optuna
from optuna.distributions import BaseDistribution, CategoricalDistribution, distribution_to_json

from ripieno._shared.private_names import get_private
from ripieno.orchestrator.search.methods.optuna_adapter import to_scalar
from ripieno.orchestrator.search.trials.objective_pickling import dump_text, load_text
from ripieno.orchestrator.search.trials.optuna.optuna_trial import ReportingTrial, encode_attribute, name_values
from ripieno.orchestrator.search.trials.python_values import PythonValues, to_plain
from ripieno.orchestrator.search.trials.trial_api import TrialLink, find_link

POLL_S, MAX_POLL_S = 0.005, 1.0  # between them, a trial pauses for a quarter of its wait so far


@dataclass
class RemoteStudyObjective:
    """An Optuna objective. `objectives` names its values after the first."""

    func: Callable[[Any], Any]
    objectives: Sequence[str]

    def __call__(self, _: object) -> Any:
        link = find_link()
        assert link is not None
        return name_values(self.func(RemoteTrial(link)), self.objectives)


def _call(link: TrialLink, name: str, *arguments: Any, **options: Any) -> Any:
    """Call a method of the advisor or of the study's storage, and return or raise as it does.

    While the call is in progress, the advisor replies with a ticket in the place of the error.
    """
    began_s = monotonic()
    result, error = load_text(link.ask(dump_text((name, arguments, options))))
    while isinstance(ticket := error, int):
        sleep(min(MAX_POLL_S, max(POLL_S, (monotonic() - began_s) / 4)))
        result, error = load_text(link.ask(dump_text(("redeem", [ticket], {}))))
    if error is not None:
        raise error
    return result


class _RemoteStorage:
    def __init__(self, link: TrialLink) -> None:
        self._link = link

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return partial(_call, self._link, name)


class _RemoteStudy(optuna.Study):
    """The user's study. Its `sampler` and `pruner` are copies."""

    def __init__(self, link: TrialLink, attributes: dict[str, Any]) -> None:
        self._link = link
        local = SimpleNamespace(in_optimize_loop=True, cached_all_trials=None)
        vars(self).update(attributes, _storage=_RemoteStorage(link), _thread_local=local)

    def __getattr__(self, name: str) -> Any:
        if name not in ("sampler", "pruner"):
            raise AttributeError(name)
        return _call(self._link, name)

    def stop(self) -> None:
        _call(self._link, "stop")


class RemoteTrial(ReportingTrial):
    """A trial that asks the study for each value and decision, and also records them in the search's table."""

    def __init__(self, link: TrialLink) -> None:
        self._link = link
        self._labels = PythonValues()
        self._cached_frozen_trial, study_attributes = load_text(link.ask(""))
        self._trial_id = get_private(self._cached_frozen_trial, "_trial_id")
        self.study = _RemoteStudy(link, study_attributes)
        self.storage = get_private(self.study, "_storage")

    def should_prune(self) -> bool:
        return bool(_call(self._link, "should_prune"))

    def set_user_attr(self, key: str, value: Any) -> None:
        self.storage.set_trial_user_attr(self._trial_id, key, json.loads(encode_attribute(value)))
        self._cached_frozen_trial.user_attrs[key] = value

    def _check_distribution(self, name: str, distribution: BaseDistribution) -> None:
        return  # the study has checked it

    def _suggest(self, name: str, distribution: BaseDistribution) -> Any:
        """Get a value for any of the `suggest_*` methods. A choice comes as an index, which keeps its identity."""
        value = label = _call(self._link, "suggest", name, distribution)
        labeled = distribution
        if isinstance(distribution, CategoricalDistribution):
            labels = [to_scalar(self._labels.encode_value(name, choice)) for choice in distribution.choices]
            labeled = CategoricalDistribution(labels)
            label = labels[value]
            value = distribution.choices[value]
        self._cached_frozen_trial.params[name] = value
        self._cached_frozen_trial.distributions[name] = distribution
        self._link.record({"config": {name: to_plain(label)}, "distributions": {name: distribution_to_json(labeled)}})
        return value
