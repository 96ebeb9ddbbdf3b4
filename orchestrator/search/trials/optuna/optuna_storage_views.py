"""A user's Optuna study behind storages that wait for its database, or that count running trials as finished."""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from functools import partial
from time import monotonic, sleep
from types import SimpleNamespace
from typing import Any

import optuna
from optuna.trial import FrozenTrial, TrialState

from ripieno._shared.private_names import get_private, set_private
from ripieno._shared.warning_kinds import Warn

OUTAGE_S, RETRY_S = 600.0, 1.0
EXHAUSTIVE_SAMPLERS = (optuna.samplers.GridSampler, optuna.samplers.BruteForceSampler)


class StorageUnavailable(Exception):
    """The study's database has been locked or down for too long."""


class RetryingStorage:
    """Repeats each call while the database is locked or down. A call is one transaction, so that is safe."""

    def __init__(self, storage: Any, is_stopped: Callable[[], bool]) -> None:
        self._storage = storage
        self._is_stopped = is_stopped
        self._has_given_up = False

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._storage, name)
        return partial(self._retry, found) if callable(found) else found

    def __reduce__(self) -> tuple[Any, ...]:
        return copy, (self._storage,)

    def _retry(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        deadline_s = None
        while True:
            try:
                return method(*arguments, **options)
            except Exception as error:
                if (cause := _describe_outage(error)) is None:
                    raise
                if deadline_s is None:
                    deadline_s = monotonic() + OUTAGE_S
                    Warn.WAITING.emit("training_warning", message=f"waiting for the study's database: {cause}")
                self._has_given_up |= monotonic() > deadline_s or self._is_stopped()
                if self._has_given_up:
                    raise StorageUnavailable(cause) from error
            sleep(RETRY_S)


def _describe_outage(error: Exception) -> str | None:
    from sqlalchemy.exc import InterfaceError, OperationalError

    for cause in (error, error.__cause__):
        if isinstance(cause, OperationalError | InterfaceError | ConnectionError | TimeoutError):
            return str(getattr(cause, "orig", cause)).strip()
    return None


def replace_storage(study: optuna.Study, storage: Any) -> optuna.Study:
    """Return a study with the same sampler and pruner, in which `stop` works on any thread as in `optimize`."""
    study = copy(study)
    set_private(study, "_storage", storage)
    set_private(study, "_stop_flag", False)
    set_private(study, "_thread_local", SimpleNamespace(in_optimize_loop=True, cached_all_trials=None))
    return study


def is_bound_to_thread(storage: Any) -> bool:
    """Return True for a SQLite database in memory, which other threads cannot see."""
    engine = getattr(getattr(storage, "_backend", storage), "engine", None)
    return type(getattr(engine, "pool", None)).__name__ in ("SingletonThreadPool", "StaticPool")


def has_unclaimed_points(study: optuna.Study, running: list[int], last_id: int) -> bool:
    """Ask an exhaustive sampler whether it would go on if these trials ended now. False while that is unclear."""
    storage = get_private(study, "_storage")

    def get_all_trials(*arguments: Any, **options: Any) -> list[FrozenTrial]:
        trials = [*map(copy, storage.get_all_trials(*arguments, **options))]
        for trial in trials:
            trial.state = TrialState.FAIL if get_private(trial, "_trial_id") in running else trial.state
        return trials

    view = SimpleNamespace(get_all_trials=get_all_trials, get_trial_system_attrs=lambda _: {"grid_id": -1})
    probe = replace_storage(study, view)
    try:
        study.sampler.after_trial(probe, storage.get_trial(last_id), TrialState.FAIL, None)
    except ValueError:  # a trial has not yet drawn all its values
        return not running
    return not get_private(probe, "_stop_flag")
