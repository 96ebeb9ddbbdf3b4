"""The copy of a user's `optuna.Study` that release 0.3.0 pickled with the objective, and the records of trials."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import optuna
from optuna.trial import FrozenTrial, TrialState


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


def apply_record(trial: FrozenTrial, record: Mapping[str, Any]) -> None:
    """Give a trial the state, values and system attributes with which it ended in its own process."""
    if record:
        trial.state = TrialState[record["state"]]
        trial.values = record["values"]
        trial.intermediate_values = dict(record["intermediate_values"])
        trial.system_attrs = {**trial.system_attrs, **record["system_attrs"]}
