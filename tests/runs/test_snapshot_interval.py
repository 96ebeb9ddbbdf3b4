"""The interval between snapshots counts from the end of a write, and by default grows with what a write costs."""

from __future__ import annotations

import pytest

from ripieno.orchestrator.engine.core.messages import EXPORT, EventBatch, Ref, Result, Work, WorkResult
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import SnapshotInterval
from ripieno.orchestrator.train.strategy.all_reduce_state import Exchange, LoggedStep, Snapshot
from ripieno.orchestrator.train.strategy.step_replay_log import is_snapshot_due, take_shard

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("interval_s", "took_s", "expected_s"), [(None, 0.1, 30.0), (None, 45.0, 1500.0), (5.0, 45.0, 5.0)]
)
def test_the_next_snapshot_is_due_after_the_last_one_ended(
    interval_s: float | None, took_s: float, expected_s: float
) -> None:
    interval = SnapshotInterval(interval_s)
    interval.restart(100.0, took_s)
    due = [interval.is_due(EventBatch(100.0 + expected_s + offset_s, ())) for offset_s in (-0.01, 0.01)]
    assert due == [False, True]


@pytest.mark.parametrize(
    ("interval_s", "took_s", "expected_s"), [(None, 0.1, 30.0), (None, 45.0, 1500.0), (5.0, 45.0, 5.0)]
)
def test_replica_snapshots_count_the_interval_from_the_last_shard(
    interval_s: float | None, took_s: float, expected_s: float
) -> None:
    snapshot = Snapshot(in_flight={1: 0}, started_s=100.0 - took_s)
    exchange = Exchange(next_snapshot=snapshot, log=[LoggedStep([])], now_s=100.0)
    work, result = Work(1, 0, EXPORT, {}, {}), Result(1, 1, "worker-0", {"shard": Ref("1.shard")}, {}, 0.0, 100.0)
    take_shard(exchange, snapshot, WorkResult(work, result, snapshot.started_s), interval_s)
    due = []
    for offset_s in (-0.01, 0.01):
        exchange.now_s = 100.0 + expected_s + offset_s
        due.append(is_snapshot_due(exchange, interval_s))
    assert due == [False, True]
