"""Ray Tune's own `report`, `get_checkpoint` and `get_context` in a trial. All three ask Ray's session object."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from functools import partial
from types import SimpleNamespace
from typing import Any

from ripieno._shared.private_names import get_private, set_private
from ripieno.orchestrator.engine.storage.tune_records import format_trial_id
from ripieno.orchestrator.search.trials.trial_api import Trial, TrialLink, find_link, report

SESSION_MODULE = "ray.train._internal.session"  # Ray has no public way to receive a report

sessions: dict[Trial, TuneSession] = {}
"""The sessions of this process's trials, if `ripieno.tune` runs them."""


class TuneSession:
    """The part of Ray's session that Tune's functions use, for an objective of `ripieno.search`."""

    world_rank = None  # marks a session of Tune, as opposed to Ray Train
    experiment_name = ""
    trial_resources: Any = None

    def __init__(self, link: TrialLink) -> None:
        self._link = link
        self.trial_id = self.trial_name = format_trial_id(link.trial.number)

    @property
    def trial_dir(self) -> str:
        return str(self._link.trial.folder)

    @property
    def loaded_checkpoint(self) -> Any:
        folder = self._link.restore()
        return folder and sys.modules["ray.tune"].Checkpoint.from_directory(folder)

    def report(self, metrics: Mapping[str, Any], checkpoint: Any = None) -> None:
        report(metrics, checkpoint=checkpoint)


class _CurrentSession:
    """The session of the trial that the calling thread belongs to."""

    def __bool__(self) -> bool:
        return find_link() is not None

    def __getattr__(self, name: str) -> Any:
        if (link := find_link()) is None:
            raise AttributeError(name)
        return getattr(sessions.get(link.trial) or TuneSession(link), name)


def connect_tune() -> None:
    """Let Tune's functions reach this process's trials, if the objective has imported Tune."""
    if "ray.tune" in sys.modules and SESSION_MODULE in sys.modules:
        set_private(sys.modules[SESSION_MODULE], "_session", _CurrentSession())


def build_trainable(kind: Any, config: Mapping[str, Any], session: TuneSession) -> Any:
    """Return an instance of a `Trainable` class whose `logdir` is the trial's folder."""
    from ray import tune
    from ray.tune.result import TRIAL_INFO

    trainable = kind.__new__(kind)
    if hasattr(tune.Trainable, "_setup_logdir"):
        set_private(trainable, "_setup_logdir", partial(set_private, trainable, "_logdir", session.trial_dir))
    else:  # as in Ray 2.53
        create_logger = get_private(trainable, "_create_logger")
        creator = partial(get_private(tune, "logger.NoopLogger"), logdir=session.trial_dir)
        set_private(trainable, "_create_logger", lambda config, *_: create_logger(config, creator))
    names = ("trial_id", "trial_name", "trial_resources", "experiment_name")
    info = SimpleNamespace(**{name: getattr(session, name) for name in names})
    trainable.__init__({**config, TRIAL_INFO: info})
    return trainable
