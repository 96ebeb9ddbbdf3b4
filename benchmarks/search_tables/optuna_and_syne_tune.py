"""Adapters for the searchers of Optuna and Syne Tune. Imported only in their environment."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any

from benchmarks.search_tables.search_problem import Piece, Question


class OfOptuna:
    """Optuna's TPE. With Hyperband, a trial reports after each epoch and may be pruned."""

    def __init__(self, hyperband: bool, question: Question) -> None:
        import optuna

        optuna.logging.set_verbosity(optuna.logging.ERROR)
        seed, self._epochs, self._ranges = question.seed, question.epochs, question.ranges
        pruner = optuna.pruners.HyperbandPruner(max_resource=self._epochs) if hyperband else optuna.pruners.NopPruner()
        sampler = optuna.samplers.TPESampler(seed=seed)
        self._study = optuna.create_study(direction="maximize", sampler=sampler, pruner=pruner, study_name=str(seed))
        self._pruned, self._step = optuna.trial.TrialState.PRUNED, 1 if hyperband else self._epochs
        self._going_on = list[Piece]()

    def next(self) -> Piece:
        if self._going_on:
            return self._going_on.pop(0)
        trial = self._study.ask()
        return Piece(trial, {one["name"]: _suggested(trial, one) for one in self._ranges}, 0, self._step)

    def told(self, piece: Piece, accuracy: float) -> None:
        piece.trial.report(accuracy, int(piece.end))
        if piece.end == self._epochs:
            self._study.tell(piece.trial, accuracy)
        elif piece.trial.should_prune():
            self._study.tell(piece.trial, state=self._pruned)
        else:
            self._going_on.append(piece._replace(start=piece.end, end=piece.end + self._step))


def _suggested(trial: Any, one: Mapping[str, Any]) -> Any:
    if one["type"] == "categorical":
        return trial.suggest_categorical(one["name"], one["choices"])
    suggest = trial.suggest_int if one["type"] == "uniform_int" else trial.suggest_float
    return suggest(one["name"], one["lower"], one["upper"], log=one["log"])


class OfSyneTune:
    """Syne Tune's stopping-based ASHA. A trial reports after each epoch and may be stopped."""

    def __init__(self, question: Question) -> None:
        from syne_tune.config_space import lograndint, loguniform, randint, uniform
        from syne_tune.optimizer.baselines import ASHA

        kinds = {
            ("uniform_int", True): lograndint,
            ("uniform_int", False): randint,
            ("uniform_float", True): loguniform,
            ("uniform_float", False): uniform,
        }
        space = {one["name"]: kinds[one["type"], one["log"]](one["lower"], one["upper"]) for one in question.ranges}
        self._asha = ASHA(space, "accuracy", "epoch", question.epochs, do_minimize=False, random_seed=question.seed)
        self._going_on, self._begun = list[Piece](), 0

    def next(self) -> Piece:
        from syne_tune.backend.trial_status import Trial

        if self._going_on:
            return self._going_on.pop(0)
        trial = Trial(self._begun, self._asha.suggest().config, datetime.now())
        self._begun += 1
        self._asha.on_trial_add(trial)
        return Piece(trial, trial.config, 0, 1)

    def told(self, piece: Piece, accuracy: float) -> None:
        said = self._asha.on_trial_result(piece.trial, {"accuracy": accuracy, "epoch": int(piece.end)})
        if said == "CONTINUE":
            self._going_on.append(piece._replace(start=piece.end, end=piece.end + 1))
