"""The stored form of an outcome log's event batches.

A batch and its actions are reduced to what views and statistics read. To compress well, a record refers to those before
it in its part: numbers and work ids are differences, and completed work names its request and its result.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, SupportsFloat, cast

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
from ripieno.orchestrator.engine.outcomes.outcome_records import EngineStart, HandledBatch
from ripieno.orchestrator.engine.storage.uris import redact_credentials

MAX_MESSAGE_CHARS = 2000

_ANY_PLACE = Place()
_GRADIENT_PARAMS = ("epoch", "block", RETRY)
_PARAMS = {
    "gradient": _GRADIENT_PARAMS,
    "local_steps": _GRADIENT_PARAMS,
    "aggregate": ("gradients",),
    "reduce": ("own",),
}
_TIMING_METRICS = (COST, LOADING, FAILED_BLOCK)
_GRADIENT_METRICS = ("loss", "norm2")
_METRICS = {
    "gradient": _GRADIENT_METRICS,
    "local_steps": _GRADIENT_METRICS,
    "aggregate": ("norm2", "learning_rate", "effective_learning_rate"),
}


type _Metrics = dict[str, bool | int | float]
type _Result = tuple[int, str, _Metrics, float, float, tuple[Cause, str] | None]
type _Work = tuple[int, str, Counts, Late, dict[str, Any]]
type _Request = tuple[_Work, float]
type _Decision = tuple[int, int, int, int, int, str]


class _StoredBatch(msgspec.Struct, array_like=True, tag=1, gc=False):
    """An event batch. Each work id is stored less the last one that an earlier record has submitted.

    Attributes:
        advance: Its number less that of the record before it.
        completed: The further metrics of each result. Its request and result are None if the part has them already.
        changes: The workers that joined or left, each with its position among the batch's events.
    """

    advance: int
    now_s: float
    results: list[tuple[int, _Result]]
    submit: list[tuple[int, _Work, str, int]]
    completed: list[tuple[int, _Metrics, _Request | None, _Result | None]]
    rows: list[tuple[int, _Metrics, bool]]
    decided: list[_Decision]
    closed: list[ClosedRound]
    leased: list[GradientTimes]
    step_ends: list[StepEnd]
    updates: list[ClientUpdate]
    shares: list[ClientShare]
    changes: list[tuple[int, Joined | None, Left | None]]
    waiting: str
    has_failed: bool


def _convert(value: Mapping[str, Any] | SupportsFloat) -> object:
    return dict(value) if isinstance(value, Mapping) else float(value)


_encode = msgspec.msgpack.Encoder(enc_hook=_convert).encode
_decode = msgspec.msgpack.Decoder(EngineStart | _StoredBatch).decode


class PartCodec:
    """Encodes, or decodes, the records of one part in order. The part continues the run after event batch `after`."""

    def __init__(self, after: int) -> None:
        self._number, self._base = after, 0
        self._requests: dict[int, _Request] = {}
        self._results: dict[int, _Result] = {}

    def encode(self, record: EngineStart | HandledBatch) -> bytes:
        before, self._number = self._number, record.number
        if isinstance(record, EngineStart):
            return _encode(record)
        number, batch, actions = record
        base = self._base
        results, submit, completed = [], [], []
        changes: list[tuple[int, Joined | None, Left | None]] = []
        for position, event in enumerate(batch.events):
            if isinstance(event, Result):
                self._results[event.work_id] = packed = _pack_result(event)
                results.append((event.work_id - base, packed))
            else:
                changes.append((position, event, None) if isinstance(event, Joined) else (position, None, event))
        for work, result, dispatched_s in actions.completed:
            request, packed = (_pack_work(work), dispatched_s), _pack_result(result)
            new_request = None if self._requests.get(work.id) == request else request
            new_result = None if self._results.get(work.id) == packed else packed
            completed.append((work.id - base, _select_further_metrics(work, result), new_request, new_result))
        for work, worker, attempt in actions.submit:
            self._requests[work.id] = request = _pack_work(work), batch.now_s
            submit.append((work.id - base, request[0], worker, attempt))
            self._base = work.id
        stored = _StoredBatch(
            advance=number - before,
            now_s=batch.now_s,
            results=results,
            submit=submit,
            completed=completed,
            rows=cast("Any", actions.rows),
            decided=[(*item[:4], item.decision.wait_for, item.decision.why) for item in actions.decided],
            closed=actions.closed,
            leased=actions.leased,
            step_ends=actions.step_ends,
            updates=actions.client_updates,
            shares=actions.client_shares,
            changes=changes,
            waiting=actions.waiting,
            has_failed=actions is NO_ACTIONS,
        )
        return _encode(stored)

    def decode(self, data: msgspec.Raw) -> EngineStart | HandledBatch:
        """Raises msgspec.DecodeError or KeyError."""
        stored, base = _decode(data), self._base
        if isinstance(stored, EngineStart):
            self._number = stored.number
            return stored
        self._number += stored.advance
        events: list[Event] = []
        for offset, packed in stored.results:
            self._results[base + offset] = packed
            events.append(_unpack_result(base + offset, packed, {}))
        for position, joined, left in stored.changes:
            events[position:position] = filter(None, (joined, left))
        actions = Actions(
            rows=[Row(*row) for row in stored.rows],
            decided=[DecisionRecord(*item[:4], Decision(*item[4:])) for item in stored.decided],
            closed=stored.closed,
            waiting=stored.waiting,
            leased=stored.leased,
            step_ends=stored.step_ends,
            client_updates=stored.updates,
            client_shares=stored.shares,
        )
        for offset, metrics, request, new_result in stored.completed:
            work, dispatched_s = request or self._requests[base + offset]
            result = _unpack_result(base + offset, new_result or self._results[base + offset], metrics)
            actions.completed.append(WorkResult(_unpack_work(base + offset, work), result, dispatched_s))
        for offset, work, worker, attempt in stored.submit:
            self._base = base + offset
            self._requests[self._base] = work, stored.now_s
            actions.submit.append(Assignment(_unpack_work(self._base, work), worker, attempt))
        batch = EventBatch(stored.now_s, tuple(events))
        return HandledBatch(self._number, batch, NO_ACTIONS if stored.has_failed else actions)


def _select[T](values: Mapping[str, T], names: tuple[str, ...]) -> dict[str, T]:
    return {name: values[name] for name in names if name in values}


def _select_further_metrics(work: Work, result: Result) -> _Metrics:
    if work.kind == "init":
        return dict(result.metrics)
    if work.kind == "reduce":
        return {name: value for name, value in result.metrics.items() if name.startswith("backward_s.")}
    return _select(result.metrics, _METRICS.get(work.kind, ()))


def _pack_work(work: Work) -> _Work:
    params = _select(work.params, _PARAMS.get(work.kind, ()))
    if isinstance(resident := work.params.get(RESIDENT), dict) and resident.get("overlap"):
        params[RESIDENT] = {"overlap": True}
    return work.round, work.kind, work.counts, work.late, params


def _unpack_work(work_id: int, packed: _Work) -> Work:
    round_, kind, counts, late, params = packed
    return Work(work_id, round_, kind, {}, params, _ANY_PLACE, counts, late)


def _pack_result(result: Result) -> _Result:
    work_id, attempt, worker, _, metrics, computed_s, received_s, failure, _ = result
    kept = dict(metrics) if work_id < 0 else _select(metrics, _TIMING_METRICS)  # a worker's set-up reports its FLOPs
    cause = failure and (failure.cause, redact_credentials(failure.message)[:MAX_MESSAGE_CHARS])
    return attempt, worker, kept, computed_s, received_s, cause


def _unpack_result(work_id: int, packed: _Result, further: _Metrics) -> Result:
    attempt, worker, metrics, computed_s, received_s, cause = packed
    return Result(work_id, attempt, worker, {}, metrics | further, computed_s, received_s, cause and Failure(*cause))
