"""The list of a Tune experiment's trials, which a merge reads without unpickling the experiment."""

from __future__ import annotations

from typing import Any

import msgspec

INDEX_FILE = "tune_trials.json"
"""Its name in the folder of a finished run."""


class IndexedTrial(msgspec.Struct, frozen=True):
    """A trial that ended without an error.

    Attributes:
        number: Its number in the run, or None if an earlier run of the experiment finished it.
        config: Its whole configuration, with labels in place of Python objects.
        checkpoint: The folder of its last checkpoint, or else its own folder, relative to the experiment's.
        value: Its last value of the metric, or None if that is missing or not finite.
    """

    trial_id: str
    number: int | None
    config: dict[str, Any]
    checkpoint: str
    value: float | None


class TrialIndex(msgspec.Struct, frozen=True):
    """The trials in order of creation."""

    has_metric: bool
    trials: list[IndexedTrial]
