"""Ray Tune's own `report`, `get_checkpoint` and `get_context` in a trial. All three ask Ray's session object."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

from ripieno.orchestrator.search_objectives.trial_api import Trial, TrialLink, find_link, report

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
        vars(sys.modules[SESSION_MODULE])["_session"] = _CurrentSession()


def format_trial_id(number: int) -> str:
    return f"{number:05d}"
