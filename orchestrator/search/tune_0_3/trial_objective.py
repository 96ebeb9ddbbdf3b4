"""The objective that chooses a trial's values, and calls a Tune function or steps a Tune class."""

from __future__ import annotations

import json
import os
import random
import traceback
from collections.abc import Iterator
from contextlib import chdir, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from itertools import count
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from ray import tune
from ray.tune.result import SHOULD_CHECKPOINT
from ray.tune.schedulers.pbt import _explore
from ray.tune.search.variant_generator import generate_variants

from ripieno._shared.private_names import get_private, set_private
from ripieno.orchestrator.search.trials.objective_pickling import dump_text
from ripieno.orchestrator.search.trials.trial_api import TrialLink, TrialStopped, find_link
from ripieno.orchestrator.search.trials.tune_session import build_trainable, sessions
from ripieno.orchestrator.search.tune.trial_objective import call_function
from ripieno.orchestrator.search.tune.trial_session import TrialEnded
from ripieno.orchestrator.search.tune_0_3.experiment import ERROR, ITERATION, TIME_TOTAL, Experiment, Values
from ripieno.orchestrator.search.tune_0_3.trial_session import Progress, TrialSession, read_progress

MAX_ERROR_CHARS = 1 << 16


@dataclass
class TuneObjective:
    """Its argument is an Optuna trial with `OptunaSearch`, and otherwise a configuration that only names the trial."""

    experiment: Experiment

    def __post_init__(self) -> None:
        self.__name__ = getattr(self.experiment.trainable, "__name__", "trainable")

    def __call__(self, argument: Any) -> dict[str, float]:
        link = find_link()
        assert link is not None
        restored = link.restore()
        start = self._choose_start(link.trial.number, argument, read_progress(restored) if restored else None)
        session = sessions[link.trial] = TrialSession(link, self.experiment, start, restored)
        try:
            with chdir(link.trial.folder) if os.environ.get("RAY_CHDIR_TO_TRIAL_DIR") != "0" else nullcontext():
                _run_with_retries(session, link)
        finally:
            del sessions[link.trial]
        link.record({"requests": {"last": True}})
        if session.is_pruned:
            import optuna

            argument.complete(session.numbers)  # as Tune tells Optuna
            raise optuna.TrialPruned
        return session.numbers if self.experiment.metrics else {ITERATION: 0.0, **session.numbers}

    def _choose_start(self, number: int, argument: Any, saved: Progress | None) -> Progress:
        experiment = self.experiment
        if experiment.optuna_space is not None:
            values = _suggest_values(experiment.optuna_space, argument)
        elif saved:
            values = saved.values if saved.trial == number else self._mutate(saved.values)
        elif number < len(experiment.variants):
            values = experiment.variants[number]
        else:
            with _draw_anew():
                variants = [values for values, _ in generate_variants(dict(experiment.param_space))]
            values = variants[number % len(variants)]
        return saved._replace(trial=number, values=values) if saved else Progress(number, values)

    def _mutate(self, values: Values) -> Values:
        """Vary the values of the trial that PBT has copied."""
        mutations, *_, custom_function = arguments = self.experiment.schedule.mutations
        with _draw_anew():
            config, _ = _explore(self.experiment.build_config(values), *arguments)
        changed = config if custom_function else mutations
        kept = {path: value for path, value in values.items() if path[0] not in changed}
        return kept | {(key,): config[key] for key in changed}


def _suggest_values(space: Any, trial: Any) -> Values:
    if callable(space):
        constants = space(trial) or {}
        named = {**trial.params, **constants}
    else:
        named = {name: get_private(trial, "_suggest")(name, distribution) for name, distribution in space.items()}
    return {tuple(name.split("/")): value for name, value in named.items()}


@contextmanager
def _draw_anew() -> Iterator[None]:
    """Give the global generators new seeds in this context. After a module's own seed, all trials would draw alike."""
    python_state = random.getstate()
    numpy_state = np.random.get_state()
    random.seed()
    np.random.seed()
    try:
        yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)


def _run_with_retries(session: TrialSession, link: TrialLink) -> None:
    trainable = session.experiment.trainable
    for failures in count():
        try:
            with suppress(TrialEnded):
                if isinstance(trainable, type):
                    _step_class(session)
                else:
                    call_function(trainable, session.build_config(), session)
            return
        except Exception as error:
            if failures >= session.experiment.max_failures:
                _record_error(link, error)
                raise
            traceback.print_exc()
            session.rewind()


def _record_error(link: TrialLink, error: Exception) -> None:
    with suppress(Exception):  # an exception may hold anything
        if len(text := dump_text((error, traceback.format_exc()))) <= MAX_ERROR_CHARS:
            link.record({"attributes": {ERROR: json.dumps(text)}})


def _step_class(session: TrialSession) -> None:
    trainable = _build_trainable(session)
    config = session.experiment.checkpoints
    can_save = type(trainable).save_checkpoint is not tune.Trainable.save_checkpoint
    try:
        _step_until_stopped(session, trainable)
    except TrialEnded, TrialStopped:
        saves_at_end = can_save if config.checkpoint_at_end is None else config.checkpoint_at_end
        if saves_at_end and session.lacks_last_checkpoint:
            with _save(trainable) as checkpoint:
                session.add_last_checkpoint(checkpoint)
        raise
    finally:
        trainable.stop()


def _build_trainable(session: TrialSession) -> Any:
    kind = session.experiment.trainable
    trainable = build_trainable(kind, session.build_config(), session)
    if checkpoint := session.loaded_checkpoint:
        trainable.restore(checkpoint)
        set_private(trainable, "_iteration", session.progress.iteration)
    return trainable


def _step_until_stopped(session: TrialSession, trainable: Any) -> None:
    schedule = session.experiment.schedule
    frequency = session.experiment.checkpoints.checkpoint_frequency
    due_at = session.progress.step + schedule.interval
    while True:
        result = trainable.train()
        now = session.progress.seconds if schedule.time_attr == TIME_TOTAL else result.get(schedule.time_attr, 0)
        is_due = now >= due_at or (frequency and trainable.iteration % frequency == 0)
        due_at = now + schedule.interval if now >= due_at else due_at
        with _save(trainable) if is_due or result.get(SHOULD_CHECKPOINT) else nullcontext() as checkpoint:
            session.report(result, checkpoint)


@contextmanager
def _save(trainable: Any) -> Iterator[Any]:
    with TemporaryDirectory(prefix="ripieno-") as folder:
        trainable.save(folder)
        yield tune.Checkpoint.from_directory(folder)
