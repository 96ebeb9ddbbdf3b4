"""A user's `optuna.Study` in a search: its sampler, pruner and trials go to the workers, and new trials come back."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import optuna
from optuna.distributions import BaseDistribution, CategoricalDistribution, json_to_distribution
from optuna.trial import FrozenTrial, TrialState

from ripieno.orchestrator.search_objectives.objective_pickling import load_text


@dataclass
class StudyObjective:
    """An Optuna objective with the parts of its study.

    Attributes:
        pruner: None leaves pruning to the search's method.
        earlier: The study's trials, apart from those that wait.
        queued_attributes: The user attributes of those that wait.
    """

    func: Callable[[Any], Any]
    sampler: optuna.samplers.BaseSampler
    pruner: optuna.pruners.BasePruner | None
    name: str
    attributes: Mapping[str, Any]
    earlier: Sequence[FrozenTrial]
    queued_attributes: Sequence[Mapping[str, Any]]

    def __call__(self, trial: optuna.Trial) -> Any:
        return self.func(trial)


def attach_study(function: Callable[[Any], Any], study: optuna.Study) -> tuple[StudyObjective, dict[str, Any]]:
    """Return the objective and the keys of the `search` section that continue a study."""
    waiting = study.get_trials(states=[TrialState.WAITING])
    earlier = [trial for trial in study.trials if trial.state is not TrialState.WAITING]
    queued_attributes = [trial.user_attrs for trial in waiting]
    objective = StudyObjective(
        function, study.sampler, study.pruner, study.study_name, study.user_attrs, earlier, queued_attributes
    )
    mode, *other_modes = (direction.name[:3].lower() for direction in study.directions)
    return objective, {
        "optuna_sampler": type(study.sampler).__name__,
        "method": "random",
        "mode": mode,
        "objectives": {f"value_{number}": other for number, other in enumerate(other_modes, start=1)},
        "enqueue": [trial.system_attrs.get("fixed_params", {}) for trial in waiting],
    }


def add_trials(study: optuna.Study, trials: Iterable[FrozenTrial], rows: Iterable[Mapping[str, Any]]) -> None:
    """Add a search's trials to the study, given as `to_optuna` and the trial table have them."""
    waiting = study.get_trials(states=[TrialState.WAITING])
    for trial, row in zip(trials, rows, strict=True):
        record = json.loads(row.get("optuna") or "{}")
        for name, description in json.loads(row.get("distributions") or "{}").items():
            trial.distributions[name] = distribution = json_to_distribution(json.dumps(description))
            if text := record.get("choices", {}).get(name):
                choices = load_text(text)
                trial.params[name] = choices[int(distribution.to_internal_repr(trial.params[name]))]
                trial.distributions[name] = CategoricalDistribution(choices)
        trial.user_attrs = json.loads(row.get("user_attrs") or "{}")
        apply_record(trial, record)
        if waiting:
            _fill_waiting_trial(study._storage, waiting.pop(0)._trial_id, trial)
        else:
            study._storage.create_new_trial(study._study_id, trial)  # `add_trial` rejects a queued value out of range
    study.sampler.reseed_rng()  # it would draw the same values again


def apply_record(trial: FrozenTrial, record: Mapping[str, Any]) -> None:
    """Give a trial the state, values and system attributes with which it ended in its own process."""
    if record:
        trial.state = TrialState[record["state"]]
        trial.values = record["values"]
        trial.intermediate_values = dict(record["intermediate_values"])
        trial.system_attrs = {**trial.system_attrs, **record["system_attrs"]}


def _fill_waiting_trial(storage: optuna.storages.BaseStorage, trial_id: int, trial: FrozenTrial) -> None:
    storage.set_trial_state_values(trial_id, TrialState.RUNNING)
    for name, value in trial.params.items():
        distribution: BaseDistribution = trial.distributions[name]
        storage.set_trial_param(trial_id, name, distribution.to_internal_repr(value), distribution)
    for step, value in trial.intermediate_values.items():
        storage.set_trial_intermediate_value(trial_id, step, value)
    for key, value in trial.user_attrs.items():
        storage.set_trial_user_attr(trial_id, key, value)
    for key, value in trial.system_attrs.items():
        storage.set_trial_system_attr(trial_id, key, value)
    storage.set_trial_state_values(trial_id, trial.state, trial.values)
