"""The records of an outcome log."""

from __future__ import annotations

from typing import Any, NamedTuple

import msgspec

from ripieno.orchestrator.engine.core.messages import (
    Actions,
    EventBatch,
)


class EngineStart(msgspec.Struct, array_like=True, tag=0):
    """An engine began or resumed the run.

    Attributes:
        number: The number of event batches that its state includes.
        started_at: The time, in ISO 8601.
        follows_kill: The engine before it ended without a snapshot or an end record.
    """

    number: int
    started_at: str
    follows_kill: bool = False


class HandledBatch(NamedTuple):
    """An event batch and the core's actions for it, which are `NO_ACTIONS` if the run failed. Numbers count from 1."""

    number: int
    batch: EventBatch
    actions: Actions


class TrialUpdate(msgspec.Struct, omit_defaults=True):
    """The trials that have changed, and the present standings.

    Attributes:
        rows, points: By trial, its encoded `TrialRow` without the learning curve, and that curve.
        tune: The result of `pack_trial`, by Tune's trial ID.
        ranking: The kept trials, best first.
        front: The Pareto-optimal trials.
        saved: By kept trial, its checkpoint's reference; for a Task, that of its weights and the model's arguments.
        metadata: The table's metric, mode and unit. Only an update with all trials has them.
        experiment: The JSON of the `TuneExperimentRecord`, likewise.
    """

    rows: dict[int, msgspec.Raw] = {}
    points: dict[int, msgspec.Raw] = {}
    tune: dict[str, bytes] = {}
    ranking: list[int] = []
    front: list[int] = []
    saved: dict[int, Any] = {}
    metadata: dict[str, str] = {}
    experiment: bytes = b""

    @property
    def is_whole(self) -> bool:
        return bool(self.metadata)


def merge_trial_updates(updates: list[TrialUpdate]) -> TrialUpdate:
    """Return one update with the effect of these, which are oldest first."""
    merged = TrialUpdate()
    for update in updates:
        if update.is_whole:
            merged = TrialUpdate(metadata=update.metadata, experiment=update.experiment)
        merged.rows |= update.rows
        merged.points |= update.points
        merged.tune |= update.tune
        merged.ranking = update.ranking
        merged.front = update.front
        merged.saved = update.saved
    return merged
