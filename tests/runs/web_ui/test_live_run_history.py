"""Following a running run gives the same history as reading it afterward."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.engine.journal.file_journal import FileJournal
from ripieno.orchestrator.engine.journal.records import Ended, Record, Resumed, Started
from ripieno.orchestrator.runs.html_report.chart_data import CELLS, History, Timeline, read_history
from ripieno.orchestrator.runs.replay.live_journal_reader import JournalFollower
from ripieno.orchestrator.runs.replay.stored_run_reader import read_run
from ripieno.orchestrator.runtime.summary.late_worker_results import Verdict
from tests.support.recorded_events import make_spec, record_event_batches

SPEC = make_spec(epochs=0.1)
EVENT_BATCHES = [batch for batch, _ in record_event_batches(SPEC)]
STARTED = Started("followed", SPEC.model_dump(mode="json"), "", "", {}, 0, "")
FAILED, RESUMED = Ended("failed", "the disk is full", "", ""), Resumed(2, {}, "")


def records(failed_at: int | None) -> list[Record]:
    """Return the records of a run, optionally one that failed at some event batch and was resumed."""
    if failed_at is None:
        return [STARTED, *EVENT_BATCHES]
    lost = EVENT_BATCHES[failed_at]._replace(now_s=EVENT_BATCHES[failed_at].now_s - 1e-9)
    return [STARTED, *EVENT_BATCHES[:failed_at], lost, FAILED, RESUMED, *EVENT_BATCHES[failed_at:]]


def observe_live() -> History:
    """Return the history as a live observer recorded it."""
    history = History()
    for batch, actions in record_event_batches(SPEC):
        history.observe(batch, actions)
    return history


@pytest.mark.parametrize("failed_at", [None, 5, len(EVENT_BATCHES) - 1])
@pytest.mark.parametrize("each", [1, 7])
def test_incremental_reading_gives_the_same_history_as_reading_at_once(
    tmp_path: Path, failed_at: int | None, each: int
) -> None:
    follower: JournalFollower[History] | None = None
    with closing(FileJournal(tmp_path / "followed" / "journal", "followed")) as journal:
        for number, record in enumerate(records(failed_at)):
            journal.append(record)
            follower = follower or JournalFollower(read_run(tmp_path / "followed"), History)
            if number % each == 0:
                assert follower.read_new_records()
        assert follower is not None
        while not follower.read_new_records(for_s=0.0):
            pass
    assert follower.observer == observe_live()
    assert read_history(tmp_path / "followed").observer == observe_live()


def test_a_failure_does_not_end_the_history_before_a_resume(tmp_path: Path) -> None:
    with closing(FileJournal(tmp_path / "followed" / "journal", "followed")) as journal:
        for record in [STARTED, *EVENT_BATCHES[:9], FAILED]:
            journal.append(record)
    assert read_history(tmp_path / "followed").observer.summary.elapsed_s == EVENT_BATCHES[8].now_s


@given(st.lists(st.tuples(st.sampled_from(list(Verdict)), st.floats(1e-3, 1e3)), min_size=1, max_size=50))
def test_worker_time_is_conserved_in_runs_of_any_length(works: list[tuple[Verdict, float]]) -> None:
    timeline, now_s = Timeline(), 0.0
    for verdict, took_s in works:
        timeline.extend_to(now_s + took_s)
        timeline.add("worker", now_s, now_s + took_s, verdict)
        now_s += took_s
    assert now_s <= CELLS * timeline.cell_s
    for verdict, cells in timeline.spent_s["worker"].items():
        assert sum(cells) == pytest.approx(sum(took_s for is_, took_s in works if is_ is verdict))
        assert max(cells) <= timeline.cell_s * (1 + 1e-9)
