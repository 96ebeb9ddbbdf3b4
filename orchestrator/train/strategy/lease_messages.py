"""The terms of a lease and the report of its steps. Reports are journaled, so their fields need defaults to change."""

from __future__ import annotations

import zlib

import msgspec
from msgspec import Struct

from ripieno.orchestrator.engine.core.messages import Actions, ClosedRound, DecisionRecord, GradientTimes, Row, StepEnd
from ripieno.orchestrator.train.strategy.all_reduce_state import LoggedStep
from ripieno.orchestrator.train.strategy.sync_training_settings import Collective, SyncTrainingSettings
from ripieno.orchestrator.train.strategy.training_state import State

LEASE_S = 2.0
LEASE_S_PER_MEMBER = 0.04
MAX_LEASE_S = 30.0
"""The duration of a lease. It grows with the members, because the engine needs time for each of them between leases."""

MAX_STEPS = 1000
MAX_GRADIENTS = 1 << 17
"""Limits of a lease that keep its report within one message."""

ID_BITS = 32
"""The work inside lease n has the ids from (n + 1) << 32 on, which no other work has."""

CONNECTED = "connected"
DIFFERS = "differs"
FAILED_STEP = "failed_step"
"""Metrics of a lease: the process group still works, a vote found different weights, the optimizer step that raised."""

READS_LATE = "reads_late"
"""A parameter of a single worker's lease: on an accelerator, it may step before it knows whether a gradient is valid.
If one is not, the lease's steps are lost, as with FAILED_STEP."""


class Terms(Struct):
    """The settings, training state and limits of a lease.

    Attributes:
        members: The workers, in order of rank.
        busy: The members that are still computing a gradient which an earlier lease dropped.
        steps: The most steps to take.
        seconds: The time after which the step in progress is the last.
    """

    settings: SyncTrainingSettings
    collective: Collective
    state: State
    members: list[str]
    busy: list[str]
    steps: int
    seconds: float


class Report(Struct):
    """The steps, metrics and timings of a lease. Times are seconds since it began.

    Attributes:
        state: The state after the last step.
        steps: How to repeat each step.
        ranks: The number of processes of a multi-process worker, else 0.
        blocks: Each member's block in the last step that was begun.
        reduce_s: The time of each step's all-reduce.
    """

    state: State
    steps: list[LoggedStep] = []
    rows: list[Row] = []
    decided: list[DecisionRecord] = []
    closed: list[ClosedRound] = []
    times: list[GradientTimes] = []
    ranks: int = 0
    blocks: dict[str, int] = {}
    reduce_s: list[float] = []
    ends: list[StepEnd] = []


class RankReport(Struct):
    """The latest steps of a script's own loop. Times are relative to the report, and so negative."""

    rows: list[Row] = []
    decided: list[DecisionRecord] = []
    closed: list[ClosedRound] = []
    times: list[GradientTimes] = []
    ends: list[StepEnd] = []


def choose_lease_s(members: int) -> float:
    """Return the duration of a lease."""
    return min(max(LEASE_S, LEASE_S_PER_MEMBER * members), MAX_LEASE_S)


def add_rounds(actions: Actions, report: Report | RankReport, zero_s: float, now_s: float, first: int = 0) -> None:
    """Add a report's rounds to the engine's actions. Its times count from `zero_s`, and its rounds from `first`."""

    def shift(time_s: float) -> float:
        return min(zero_s + time_s, now_s)

    for record in report.decided:
        decision = record.decision._replace(
            deadline_s=record.decision.deadline_s and zero_s + record.decision.deadline_s
        )
        actions.decided.append(record._replace(round=first + record.round, decision=decision))
    for number, opened_s, met_s, closed_s, *counts in report.closed:
        actions.closed.append(ClosedRound(first + number, shift(opened_s), shift(met_s), shift(closed_s), *counts))
    actions.leased += [
        times._replace(round=first + times.round, ended_s=shift(times.ended_s)) for times in report.times
    ]
    actions.step_ends += report.ends


def decode_rank_report(data: bytes) -> RankReport:
    return msgspec.msgpack.decode(zlib.decompress(data), type=RankReport)


def encode_message(message: Terms | Report | RankReport) -> bytes:
    """Serialize terms or a report. Consecutive steps differ little, so compression leaves a few numbers of each."""
    return zlib.compress(msgspec.msgpack.encode(message, enc_hook=dict), 1)


def decode_terms(data: bytes) -> Terms:
    return msgspec.msgpack.decode(zlib.decompress(data), type=Terms)


def decode_report(data: bytes) -> Report:
    return msgspec.msgpack.decode(zlib.decompress(data), type=Report)
