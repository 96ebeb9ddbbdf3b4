"""The warning about an objective that keeps state between trials."""

from __future__ import annotations

from collections.abc import Sequence

SHOWN = 5


def describe_changed_state(trial: int, paths: Sequence[str]) -> str:
    """Return the warning for a trial that has changed these values outside its objective."""
    names = ", ".join(f"`{path}`" for path in paths[:SHOWN])
    others = " and more" if len(paths) > SHOWN else ""
    return (
        f"trial {trial} changed {names}{others}, but only in its own process, so your script and the trials in other "
        "processes keep the old value. To keep the best model, let every trial save into ripieno.get_trial().folder "
        "and load from result.best_folder. Return other values as metrics, or pass them to trial.set_user_attr"
    )
