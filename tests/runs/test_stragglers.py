"""Straggler detection compares workers' best times on the same operation."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.engine.worker_pools.worker_health_checks import (
    CHECK_INTERVAL_S,
    MIN_RESULTS,
    SLOWDOWN_THRESHOLD,
    StragglerDetector,
)

TOOK_S = st.lists(st.floats(0.01, 100), min_size=MIN_RESULTS, max_size=9)


@given(st.lists(TOOK_S, min_size=1, max_size=9))
def test_stragglers_are_compared_by_best_time_and_are_never_the_majority(took_s: list[list[float]]) -> None:
    stragglers = StragglerDetector()
    for worker, times_s in enumerate(took_s):
        for time_s in times_s:
            stragglers.record(str(worker), "gradient", time_s)
    assert not stragglers.find_stragglers(CHECK_INTERVAL_S / 2), "the check interval has not passed"
    slow = {int(worker) for worker in stragglers.find_stragglers(CHECK_INTERVAL_S)}
    best_s = [min(times_s) for times_s in took_s]
    assert all(
        sum(best_s[worker] > SLOWDOWN_THRESHOLD * other_s for other_s in best_s) >= len(best_s) / 2 for worker in slow
    )
    assert len(slow) <= len(took_s) / 2
    assert not stragglers.find_stragglers(2 * CHECK_INTERVAL_S), "no results since the last check"


def test_workers_are_compared_only_on_the_same_operation() -> None:
    stragglers = StragglerDetector()
    for worker, kind, took_s in (("quick", "gradient", 1.0), ("slow", "gradient", 2.1), ("other", "evaluation", 9.0)):
        for _ in range(MIN_RESULTS):
            stragglers.record(worker, kind, took_s)
    stragglers.record("new", "gradient", 50.0)
    assert stragglers.find_stragglers(CHECK_INTERVAL_S) == {"slow"}
