"""Statistics in snapshots equal those of the whole journal, and do not grow with the run."""

from dataclasses import fields, make_dataclass

import pytest

from ripieno.orchestrator.engine.journal.stored_statistics import decode_statistics, encode_statistics
from ripieno.orchestrator.runs.html_report.chart_data import History, read_history
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.lifecycle.whole_run_statistics import TrainingStatistics
from ripieno.orchestrator.runs.replay.live_journal_reader import JournalFollower
from ripieno.orchestrator.runs.replay.stored_run_reader import read_run
from ripieno.orchestrator.runs.terminal.progress_statistics import ProgressTracker
from ripieno.orchestrator.runtime.strategy.progress_bar_goal import Goal
from tests.support.digits_runs import StopAfter, digits_spec, make_virtual_opener
from tests.support.recorded_events import make_spec, record_event_batches

pytestmark = pytest.mark.integration


def test_statistics_survive_encoding_and_stay_bounded():
    statistics, sizes = TrainingStatistics(ProgressTracker(Goal("epoch", 1, "epochs")), History()), {}
    spec = make_spec(max_steps=4000, quorum={"static": {"k": 3}}, evaluate_every={"rounds": 10**6})
    for batch, actions in record_event_batches(spec):
        statistics.observe(batch, actions)
        if actions.closed and (step := actions.closed[0].round) in (400, 4000):
            stored = statistics.encode()
            sizes[step] = sum(map(len, stored.values()))
            for part in (statistics.progress, statistics.history):
                assert decode_statistics(stored, type(part)) == part
    assert sizes[4000] <= 1.5 * sizes[400]


def test_a_history_of_format_1_gets_the_summary_beside_it():
    history = History()
    for batch, actions in record_event_batches(make_spec(max_steps=20, quorum={"static": {"k": 3}})):
        history.observe(batch, actions)
    summary = history.summary
    kept = {field.name: getattr(history, field.name) for field in fields(History) if field.name != "summary"}
    copied = {
        "elapsed_s": summary.elapsed_s,
        "newest": summary.metrics,
        "rounds": summary.closed,
        "_classifier": summary.classifier,
    }
    earlier = make_dataclass("History", [*kept, *copied])(**kept, **copied)
    encoded = encode_statistics([earlier, summary])
    stored = dict(zip(["History.1", "Summary.1"], encoded.values(), strict=True))
    assert History.decode(stored) == history
    with pytest.raises(KeyError):
        History.decode({"History.0": stored["History.1"]})


def test_the_charts_of_a_resumed_run_need_no_replay(tmp_path, monkeypatch):
    stop = StopAfter(5)
    folder = start(digits_spec(tmp_path), open_pool=make_virtual_opener(), observers=[stop], stop=stop).folder
    assert resume(folder, open_pool=make_virtual_opener()).outcome == "done"
    (whole := JournalFollower(read_run(folder), History)).read_new_records()
    monkeypatch.delattr(History, "observe")
    stored = read_history(folder).observer
    whole.observer.summary.failovers = stored.summary.failovers  # only the engine shows them the journal's resumes
    assert stored == whole.observer
