"""Adapters for the searchers of Optuna and Syne Tune. Imported only in their environment."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any

from benchmarks.search_tables.search_problem import SearchProblem, TrainingSegment


class OptunaMethod:
    """Optuna's TPE. With Hyperband, a trial reports after each epoch and may be pruned."""

    def __init__(self, hyperband: bool, problem: SearchProblem) -> None:
        import optuna

        optuna.logging.set_verbosity(optuna.logging.ERROR)
        seed, self._epochs, self._ranges = problem.seed, problem.epochs, problem.ranges
        pruner = optuna.pruners.HyperbandPruner(max_resource=self._epochs) if hyperband else optuna.pruners.NopPruner()
        sampler = optuna.samplers.TPESampler(seed=seed)
        self._study = optuna.create_study(direction="maximize", sampler=sampler, pruner=pruner, study_name=str(seed))
        self._pruned, self._step = optuna.trial.TrialState.PRUNED, 1 if hyperband else self._epochs
        self._continuing = list[TrainingSegment]()

    def next(self) -> TrainingSegment:
        if self._continuing:
            return self._continuing.pop(0)
        trial = self._study.ask()
        return TrainingSegment(trial, {one["name"]: _suggest(trial, one) for one in self._ranges}, 0, self._step)

    def report(self, segment: TrainingSegment, accuracy: float) -> None:
        segment.trial.report(accuracy, int(segment.end))
        if segment.end == self._epochs:
            self._study.tell(segment.trial, accuracy)
        elif segment.trial.should_prune():
            self._study.tell(segment.trial, state=self._pruned)
        else:
            self._continuing.append(segment._replace(start=segment.end, end=segment.end + self._step))


def _suggest(trial: Any, one: Mapping[str, Any]) -> Any:
    if one["type"] == "categorical":
        return trial.suggest_categorical(one["name"], one["choices"])
    suggest = trial.suggest_int if one["type"] == "uniform_int" else trial.suggest_float
    return suggest(one["name"], one["lower"], one["upper"], log=one["log"])


class SyneTuneMethod:
    """Syne Tune's stopping-based ASHA. A trial reports after each epoch and may be stopped."""

    def __init__(self, problem: SearchProblem) -> None:
        from syne_tune.config_space import lograndint, loguniform, randint, uniform
        from syne_tune.optimizer.baselines import ASHA

        kinds = {
            ("uniform_int", True): lograndint,
            ("uniform_int", False): randint,
            ("uniform_float", True): loguniform,
            ("uniform_float", False): uniform,
        }
        space = {one["name"]: kinds[one["type"], one["log"]](one["lower"], one["upper"]) for one in problem.ranges}
        self._asha = ASHA(space, "accuracy", "epoch", problem.epochs, do_minimize=False, random_seed=problem.seed)
        self._continuing, self._started = list[TrainingSegment](), 0

    def next(self) -> TrainingSegment:
        from syne_tune.backend.trial_status import Trial

        if self._continuing:
            return self._continuing.pop(0)
        trial = Trial(self._started, self._asha.suggest().config, datetime.now())
        self._started += 1
        self._asha.on_trial_add(trial)
        return TrainingSegment(trial, trial.config, 0, 1)

    def report(self, segment: TrainingSegment, accuracy: float) -> None:
        decision = self._asha.on_trial_result(segment.trial, {"accuracy": accuracy, "epoch": int(segment.end)})
        if decision == "CONTINUE":
            self._continuing.append(segment._replace(start=segment.end, end=segment.end + 1))
