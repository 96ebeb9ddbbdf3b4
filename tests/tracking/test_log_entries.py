"""Logged entries do not depend on where observation began."""

from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.engine.core.messages import (
    Actions,
    Cause,
    Counts,
    EventBatch,
    Failure,
    Ref,
    Result,
    Row,
    Work,
    WorkResult,
)
from ripieno.orchestrator.records.statistics.run_statistics import Summary
from ripieno.orchestrator.tracking.metrics_from_events import FIRST_ROUNDS, RECORD_EVERY_S, EntrySampler
from tests.support.tracked_runs import History, closed_round, expected_points, training

histories = st.sampled_from([training(seed, faulty) for seed in range(6) for faulty in (False, True)])


def result(work_id: int, failure: Failure | None = None) -> Result:
    return Result(work_id, 1, "worker-0", {"gradient": Ref(f"{work_id}.gradient")}, {}, 1.0, 1.0, failure)


def make_result(work_id: int, counts: Counts = Counts.QUORUM) -> WorkResult:
    return WorkResult(Work(work_id, 1, "gradient", {}, {}, counts=counts), result(work_id), 0.0)


def summary_of(history: History) -> Summary:
    summary = Summary()
    for batch, actions in history:
        summary.observe(batch, actions)
    return summary


@given(histories)
def test_every_row_of_a_run_is_logged_once(history: History) -> None:
    gleaner = EntrySampler()
    entries = [entry for seen in history if (entry := gleaner.sample_entry(*seen))]
    assert [row for entry in entries for row in entry.rows] == [row for _, actions in history for row in actions.rows]
    assert sum(len(entry.closed) for entry in entries) == sum(len(actions.closed) for _, actions in history)


@given(histories, st.floats(0, 1))
def test_entries_do_not_depend_on_where_a_tracker_starts(history: History, share: float) -> None:
    start = round(share * len(history))
    whole, rest = set(expected_points(history)), set(expected_points(history[start:]))
    assert rest <= whole
    of_rows = {(key, row.step) for _, actions in history[start:] for row in actions.rows for key in row.metrics}
    assert of_rows <= {(point.key, point.step) for point in rest}


@given(histories)
def test_the_wasted_share_counts_undelivered_results(history: History) -> None:
    shares = [point.value for point in expected_points(history) if point.key == "wasted_share"]
    assert len(shares) == sum(len(actions.closed) for _, actions in history) - 1  # none before the first
    assert all(0 <= share < 1 for share in shares)
    assert any(shares)  # the slow worker is late in some round


def test_logged_result_counts_add_up_to_the_summarys_goodput() -> None:
    history = training(seed=1, faulty=False)
    gleaner = EntrySampler()
    entries = [entry for seen in history if (entry := gleaner.sample_entry(*seen))]
    results, useful = sum(entry.results for entry in entries), sum(entry.useful for entry in entries)
    closes = [index for index, (_, actions) in enumerate(history) if actions.closed]
    first, last = (summary_of(history[: index + 1]) for index in (closes[0], closes[-1]))
    assert (results, useful) == (last.done - first.done, last.useful - first.useful)


def test_late_and_failed_results_are_wasted() -> None:
    gleaner = EntrySampler()
    failed = result(3, Failure(Cause.NON_FINITE, "loss is NaN"))
    first = gleaner.sample_entry(EventBatch(0.5, (result(9),)), Actions((), (), closed=[closed_round(0, 0.0, 0.5)]))
    assert first is not None
    assert (first.results, first.useful) == (0, 0)
    assert gleaner.sample_entry(EventBatch(1.0, (result(0), result(1), failed)), Actions((), ())) is None
    assert (
        gleaner.sample_entry(EventBatch(1.5, (result(4),)), Actions((), (), completed=[make_result(4, Counts.ASIDE)]))
        is None
    )
    actions = Actions(
        (),
        (),
        completed=[make_result(0), make_result(1)],
        rows=[Row(1, {"loss": 2.0})],
        closed=[closed_round(1, 0.5, 2.0)],
    )
    entry = gleaner.sample_entry(EventBatch(2.0, (result(2),)), actions)
    assert entry is not None
    assert (entry.results, entry.useful) == (4, 2)


def test_a_batch_without_metrics_gives_no_entry() -> None:
    assert (
        EntrySampler().sample_entry(EventBatch(1.0, (result(0),)), Actions((), (), completed=[make_result(0)])) is None
    )


@given(histories)
def test_spans_cover_all_results_up_to_the_last(history: History) -> None:
    gleaner, summary, counted = EntrySampler(), Summary(), None
    trips = late = failures = 0
    for batch, actions in history:
        summary.observe(batch, actions)
        entry = gleaner.sample_entry(batch, actions)
        if entry is not None and entry.span is not None:
            trips += sum(len(worker.round_trips_s) for worker in entry.span.workers)
            late += sum(worker.late for worker in entry.span.workers)
            failures += sum(entry.span.failures.values())
            metrics = summary.workers
            counted = (
                sum(worker.answered - worker.failed for worker in metrics),
                sum(worker.late for worker in metrics) - len(list(summary.classifier.overdue())),
                sum(summary.failures.values()),
            )
    assert counted == (trips, late, failures)


@given(st.lists(st.floats(0.001, 2.0), min_size=1, max_size=60), st.integers(0, 60))
def test_fast_rounds_are_sampled_each_half_second_regardless_of_where_observation_starts(
    durations_s: list[float], start: int
) -> None:
    history, now_s = [], 0.0
    for number, seconds in enumerate(durations_s, start=FIRST_ROUNDS - 5):
        closed = [closed_round(number, now_s, now_s + seconds)]
        now_s += seconds
        history.append((EventBatch(now_s, ()), Actions((), (), rows=[Row(number, {"loss": 1.0})], closed=closed)))
    slots: dict[int, int] = {}
    for batch, actions in history:
        slots.setdefault(int(batch.now_s // RECORD_EVERY_S), actions.closed[0].round)
    on_record = [point.step for point in expected_points(history) if point.key == "round_s"]
    assert on_record == [point.step for point in expected_points(history) if point.key == "loss"]
    assert [step for step in on_record if step > FIRST_ROUNDS] == [
        step for step in list(slots.values()) if step > FIRST_ROUNDS
    ]
    assert {step for _, actions in history if (step := actions.closed[0].round) <= FIRST_ROUNDS} <= set(on_record)
    assert set(expected_points(history[start:])) <= set(expected_points(history))


def test_entries_other_than_rounds_are_never_sampled_out() -> None:
    gleaner = EntrySampler()
    rows = [Row(7000, {"loss": 1.0}), Row(6999, {"test_accuracy": 0.9})]
    entry = gleaner.sample_entry(EventBatch(9.1, ()), Actions((), (), rows=rows, closed=[closed_round(7000, 9.0, 9.1)]))
    assert entry is not None
    assert (entry.rows, entry.closed) == ([rows[1]], [])


@given(st.lists(st.floats(0.001, 2.0), min_size=1, max_size=60), st.integers(0, 60))
def test_fast_trials_are_sampled_each_half_second_and_the_chosen_one_is_always_logged(
    durations_s: list[float], start: int
) -> None:
    history, now_s = [], 0.0
    for number, seconds in enumerate(durations_s, start=FIRST_ROUNDS - 5):
        now_s += seconds
        rows = [Row(number, {"trial_loss": 1.0}, frequent=True), Row(number, {"chosen_trial": 1.0})]
        closed = [closed_round(0, now_s - seconds, now_s)]  # an endless one
        history.append((EventBatch(now_s, ()), Actions((), (), rows=rows, closed=closed)))
    points = expected_points(history)
    steps = {
        key: [point.step for point in expected_points(history) if point.key == key]
        for key in ("trial_loss", "chosen_trial")
    }
    assert steps["chosen_trial"] == [actions.rows[0].step for _, actions in history]
    slots: dict[int, int] = {}
    for batch, actions in history:
        slots.setdefault(int(batch.now_s // RECORD_EVERY_S), actions.rows[0].step)
    assert [step for step in steps["trial_loss"] if step > FIRST_ROUNDS] == [
        step for step in slots.values() if step > FIRST_ROUNDS
    ]
    assert set(expected_points(history[start:])) <= set(points)
