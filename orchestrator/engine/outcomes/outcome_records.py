"""The records of an outcome log.

An event batch is stored with the core's actions, reduced to what views and statistics read. The stored tuples are part
of the format, and independent of the core's messages.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple, SupportsFloat

import msgspec

from ripieno.orchestrator.engine.core.messages import (
    COST,
    FAILED_BLOCK,
    LOADING,
    NO_ACTIONS,
    RESIDENT,
    RETRY,
    Actions,
    Assignment,
    Cause,
    ClientShare,
    ClientUpdate,
    ClosedRound,
    Counts,
    Decision,
    DecisionRecord,
    Event,
    EventBatch,
    Failure,
    GradientTimes,
    Joined,
    Late,
    Left,
    Place,
    Result,
    Row,
    StepEnd,
    Work,
    WorkResult,
)
from ripieno.orchestrator.engine.storage.uris import redact_credentials

MAX_MESSAGE_CHARS = 2000

_GRADIENT_PARAMS = ("epoch", "block", RETRY)
_PARAMS = {
    "gradient": _GRADIENT_PARAMS,
    "local_steps": _GRADIENT_PARAMS,
    "aggregate": ("gradients",),
    "reduce": ("own",),
}
_TIMING_METRICS = (COST, LOADING, FAILED_BLOCK)
_GRADIENT_METRICS = (COST, LOADING, "loss", "norm2")
_METRICS = {
    "gradient": _GRADIENT_METRICS,
    "local_steps": _GRADIENT_METRICS,
    "aggregate": ("norm2", "learning_rate", "effective_learning_rate"),
}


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
        merged.ranking, merged.front, merged.saved = update.ranking, update.front, update.saved
    return merged


type _Metrics = dict[str, bool | int | float]
type _Result = tuple[int, int, str, _Metrics, float, float, tuple[Cause, str] | None]
type _Work = tuple[int, int, str, Counts, Late, dict[str, Any]]
type _Decision = tuple[int, int, int, int, int, str]


class _StoredBatch(msgspec.Struct, array_like=True, tag=1, omit_defaults=True, gc=False):
    """`changes` has the workers that joined or left, each with its position among the batch's events."""

    number: int
    now_s: float
    results: list[_Result] = []
    submit: list[tuple[_Work, str, int]] = []
    completed: list[tuple[_Work, _Result, float]] = []
    rows: list[tuple[int, _Metrics, bool]] = []
    decided: list[_Decision] = []
    closed: list[ClosedRound] = []
    leased: list[GradientTimes] = []
    step_ends: list[StepEnd] = []
    updates: list[ClientUpdate] = []
    shares: list[ClientShare] = []
    changes: list[tuple[int, Joined | None, Left | None]] = []
    waiting: str = ""
    has_failed: bool = False


def _convert(value: Mapping[str, Any] | SupportsFloat) -> object:
    return dict(value) if isinstance(value, Mapping) else float(value)


_encode = msgspec.msgpack.Encoder(enc_hook=_convert).encode
_decode = msgspec.msgpack.Decoder(EngineStart | _StoredBatch).decode


def encode_outcome(record: EngineStart | HandledBatch) -> bytes:
    """Serialize a record. Cost: 5 µs per result."""
    if isinstance(record, EngineStart):
        return _encode(record)
    number, batch, actions = record
    stored = _StoredBatch(
        number,
        batch.now_s,
        [],
        [(_pack_work(work), worker, attempt) for work, worker, attempt in actions.submit],
        [(_pack_work(work), _pack_completed(work, result), sent_s) for work, result, sent_s in actions.completed],
        actions.rows,  # type: ignore[arg-type]
        [(*item[:4], item.decision.wait_for, item.decision.why) for item in actions.decided],
        actions.closed,
        actions.leased,
        actions.step_ends,
        actions.client_updates,
        actions.client_shares,
        waiting=actions.waiting,
        has_failed=actions is NO_ACTIONS,
    )
    for position, event in enumerate(batch.events):
        if isinstance(event, Result):  # the set-up of a worker reports its FLOPs
            metrics = event.metrics if event.work_id < 0 else _select(event.metrics, _TIMING_METRICS)
            stored.results.append(_pack_result(event, metrics))
        else:
            stored.changes.append((position, event, None) if isinstance(event, Joined) else (position, None, event))
    return _encode(stored)


def decode_outcome(data: msgspec.Raw) -> EngineStart | HandledBatch:
    """Deserialize a record. Raises msgspec.DecodeError."""
    stored = _decode(data)
    if isinstance(stored, EngineStart):
        return stored
    events: list[Event] = [*map(_unpack_result, stored.results)]
    for position, joined, left in stored.changes:
        events[position:position] = filter(None, (joined, left))
    actions = Actions(
        submit=[Assignment(_unpack_work(work), worker, attempt) for work, worker, attempt in stored.submit],
        completed=[WorkResult(_unpack_work(work), _unpack_result(item), at_s) for work, item, at_s in stored.completed],
        rows=[Row(*row) for row in stored.rows],
        decided=[DecisionRecord(*item[:4], Decision(*item[4:])) for item in stored.decided],
        closed=stored.closed,
        waiting=stored.waiting,
        leased=stored.leased,
        step_ends=stored.step_ends,
        client_updates=stored.updates,
        client_shares=stored.shares,
    )
    return HandledBatch(
        stored.number, EventBatch(stored.now_s, tuple(events)), NO_ACTIONS if stored.has_failed else actions
    )


def _select[T](values: Mapping[str, T], names: tuple[str, ...]) -> dict[str, T]:
    return {name: values[name] for name in names if name in values}


def _pack_work(work: Work) -> _Work:
    params = _select(work.params, _PARAMS.get(work.kind, ()))
    if isinstance(resident := work.params.get(RESIDENT), dict) and resident.get("overlap"):
        params[RESIDENT] = {"overlap": True}
    return work.id, work.round, work.kind, work.counts, work.late, params


def _unpack_work(packed: _Work) -> Work:
    work_id, round_, kind, counts, late, params = packed
    return Work(work_id, round_, kind, {}, params, Place(), counts, late)


def _pack_completed(work: Work, result: Result) -> _Result:
    if work.kind == "init":
        return _pack_result(result, result.metrics)
    if work.kind == "reduce":
        return _pack_result(result, {key: value for key, value in result.metrics.items() if "backward_s." in key})
    return _pack_result(result, _select(result.metrics, _METRICS.get(work.kind, ())))


def _pack_result(result: Result, metrics: Any) -> _Result:
    work_id, attempt, worker, _, _, computed_s, received_s, failure, _ = result
    cause = failure and (failure.cause, redact_credentials(failure.message)[:MAX_MESSAGE_CHARS])
    return work_id, attempt, worker, metrics, computed_s, received_s, cause


def _unpack_result(packed: _Result) -> Result:
    work_id, attempt, worker, metrics, computed_s, received_s, cause = packed
    return Result(work_id, attempt, worker, {}, metrics, computed_s, received_s, cause and Failure(*cause))
