"""Golden tests of the terminal output about runs."""

from __future__ import annotations

import io
import re
from dataclasses import replace
from pathlib import Path

import pytest
from rich.console import Console, RenderableType

from ripieno.orchestrator.cli import run_output_formatting
from ripieno.orchestrator.cli.quorum_decision_report import HEADER, WIDTH, DecisionTable, group_rounds
from ripieno.orchestrator.engine.core.messages import ClosedRound, Decision, DecisionRecord
from ripieno.orchestrator.engine.storage.git_status import COMMIT_ENV
from ripieno.orchestrator.records.run_status import Run
from ripieno.orchestrator.records.summary.run_outcome_types import (
    MAX_WORKERS_SHOWN,
    Faults,
    Outcome,
    Plan,
    ReplayResult,
    TimeSaved,
    WorkerStats,
)


@pytest.fixture
def outcome(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Outcome:
    """Return the outcome of a successful run in ./runs."""
    monkeypatch.chdir(tmp_path)
    folder = tmp_path / "runs" / "r-7f3"
    return Outcome(
        run="r-7f3",
        folder=folder,
        outcome="done",
        metrics={"test_accuracy": 0.9012, "test_loss": 0.28713},
        rounds=4690,
        done=5.0,
        unit="epochs",
        elapsed_s=151.2,
        goodput=0.93,
        time_saved=TimeSaved(full_s=341.0, actual_s=151.0, same_data_s=302.0, workers=4, unfinished=0),
        weights_sha256="3fa9" * 16,
        model_file=folder / "model.safetensors",
        tracking_uri="sqlite:////data/mlflow.db",
        mlflow_run_id="8c1",
    )


def printed(report: RenderableType, width: int = 110) -> str:
    console = Console(width=width, file=io.StringIO(), color_system=None)
    with console.capture() as captured:
        console.print(report, crop=False)
    return "\n".join(line.rstrip() for line in captured.get().splitlines())


def test_a_finished_run_shows_its_results_and_next_steps(outcome: Outcome) -> None:
    assert printed(run_output_formatting.render_outcome(outcome)) == DONE.strip("\n")


@pytest.mark.parametrize("width", [60, 80, 120])
def test_only_commands_may_exceed_the_terminal_width(outcome: Outcome, width: int) -> None:
    uri = f"sqlite:////{'long/' * 30}mlflow.db"
    lines = printed(run_output_formatting.render_outcome(replace(outcome, tracking_uri=uri)), width).splitlines()
    assert [line for line in lines if len(line) > width] == [f"curves          mlflow ui --backend-store-uri {uri}"]


@pytest.mark.parametrize(
    ("done", "expected"), [(5.0008, "5 epochs"), (12_345.0, "12,345 epochs"), (0.05, "0.05 epochs")]
)
def test_progress_is_formatted_readably(outcome: Outcome, done: float, expected: str) -> None:
    assert f" {expected} ·" in printed(run_output_formatting.render_outcome(replace(outcome, done=done, total=done)))


def test_an_interrupted_run_shows_how_to_resume(outcome: Outcome) -> None:
    stopped = replace(outcome, outcome="interrupted", model_file=None, weights_sha256="")
    assert "ripieno resume r-7f3" in printed(run_output_formatting.render_outcome(stopped))
    assert "replay" not in printed(run_output_formatting.render_outcome(stopped))


def test_interrupted_work_is_not_listed_as_failed(outcome):
    lines = printed(run_output_formatting.render_outcome(replace(outcome, faults=Faults({"preempted": 1}))))
    labels = {line.split()[0] for line in lines.splitlines() if line}
    assert labels & {"interrupted", "failed"} == {"interrupted"}


def test_an_uploaded_run_suggests_no_path_on_the_controller(outcome, monkeypatch):
    failed = replace(outcome, outcome="failed", folder=Path("/controller/state/r-7f3"))
    assert "--state /controller/state" in printed(run_output_formatting.render_outcome(failed))
    monkeypatch.setenv(COMMIT_ENV, "{}")
    assert "--state" not in printed(run_output_formatting.render_outcome(failed))


def test_a_failed_run_shows_the_users_traceback_first(outcome: Outcome) -> None:
    failed = replace(
        outcome, outcome="failed", reason="Traceback (most recent call last):\n  boom\nboth workers failed"
    )
    lines = printed(run_output_formatting.render_outcome(failed)).splitlines()
    assert lines[:3] == ["Traceback (most recent call last):", "  boom", "both workers failed"]


def test_commands_name_the_state_folder_when_it_is_not_the_usual_one(outcome: Outcome) -> None:
    moved = replace(outcome, folder=outcome.folder.parents[1] / "my runs" / "r-7f3")
    assert "ripieno replay r-7f3 --state 'my runs'" in printed(run_output_formatting.render_outcome(moved))


def test_a_tracking_server_is_shown_by_url_without_an_mlflow_ui_command(outcome: Outcome) -> None:
    text = printed(run_output_formatting.render_outcome(replace(outcome, tracking_uri="https://mlflow.example.org")))
    assert "https://mlflow.example.org" in text
    assert "mlflow ui" not in text


def test_without_tracking_mlflow_is_not_mentioned(outcome: Outcome) -> None:
    assert (
        "mlflow"
        not in printed(
            run_output_formatting.render_outcome(replace(outcome, tracking_uri="", mlflow_run_id=""))
        ).lower()
    )


def test_failures_and_stragglers_are_listed_worst_first(outcome: Outcome) -> None:
    workers = (
        WorkerStats("worker-3", 400, 300, 1, 0.25, 0.31, 1.24),
        WorkerStats("worker-0", 4100, 0, 0, 0.0051, 0.0072, 0.042),
    )
    faults = Faults({"lost worker": 1, "non-finite": 2}, 1, 3, 1, 1, (4.2,), (), (31.0, 12.0))
    text = printed(
        run_output_formatting.render_outcome(
            replace(outcome, workers=workers, faults=faults, useful_time=0.61, peak_memory_bytes=412_000_000)
        )
    )
    assert TROUBLED.strip("\n") in text


def test_only_the_worst_of_many_workers_are_listed(outcome: Outcome) -> None:
    workers = tuple(WorkerStats(f"worker-{number}", 10, 0, 0) for number in range(100))
    lines = printed(run_output_formatting.render_outcome(replace(outcome, workers=workers))).splitlines()
    assert sum(line.startswith("worker-") for line in lines) == MAX_WORKERS_SHOWN
    assert "88 more in workers.arrow" in lines


def test_throughput_is_formatted_readably(outcome: Outcome) -> None:
    speed = {"samples_per_s": 1.26, "tokens_per_s": 1290.2, "mfu": 0.4123}
    assert "1.3 samples/s, 1,290 tokens/s, 41.2% MFU" in printed(
        run_output_formatting.render_outcome(replace(outcome, speed=speed))
    )


@pytest.mark.parametrize(("actual_s", "shown"), [(10.0, "none"), (10.5, "-5%")])
def test_zero_or_negative_time_saved_is_stated_plainly(outcome: Outcome, actual_s: float, shown: str) -> None:
    saved = TimeSaved(full_s=11.0, actual_s=actual_s, same_data_s=10.0, workers=4, unfinished=0)
    text = printed(run_output_formatting.render_outcome(replace(outcome, time_saved=saved)), 200)
    (row,) = (line for line in text.splitlines() if line.startswith("time saved"))
    assert re.search(rf"{shown}: .*{actual_s} s.*10\.0 s.* 4 workers", row)


def test_time_saved_is_a_lower_bound_if_some_workers_never_answered(outcome: Outcome) -> None:
    saved = TimeSaved(full_s=20.0, actual_s=5.0, same_data_s=10.0, workers=4, unfinished=1)
    text = printed(run_output_formatting.render_outcome(replace(outcome, time_saved=saved)), 200)
    (row,) = (line for line in text.splitlines() if line.startswith("time saved"))
    assert re.search(r"at least 50% .*5\.0 s.*10\.0 s.*75%.* 4 workers, 1 .*unfinished", row)


def test_a_plan_shows_what_would_run_and_that_nothing_ran(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    plan = Plan(
        task="examples.fashion_mnist.task:FashionMnist",
        rows=[("data", "60,000 samples"), ("workers", "4, quorum static: {k: 3}")],
        parameters=421_642,
        cluster="this machine",
        needs={"CPU": 5.0},
        has={"CPU": 2.0},
        state=tmp_path / "runs",
        tracking_uri="sqlite:///mlflow.db",
        location={
            "cluster": {"value": "", "reason": "RAY_ADDRESS is not set"},
            "tracking": {"value": "sqlite:///mlflow.db", "reason": "set in the spec"},
        },
    )
    assert printed(run_output_formatting.render_plan(plan)) == PLAN.strip("\n")


def test_a_replay_reports_whether_it_matched() -> None:
    same = ReplayResult("r-7f3", 100, 20, (), "aa", "aa")
    assert printed(run_output_formatting.render_replay(same)).startswith("r-7f3  identical\n")
    other = replace(same, differing=("wake 7: another worker",), weights_sha256="bb")
    assert printed(run_output_formatting.render_replay(other)).splitlines() == [
        "r-7f3  different",
        "",
        "decisions       20 compared, from 100 journal entries",
        "differs         wake 7: another worker",
        "weights         bb",
        "recorded        aa",
    ]


def test_runs_are_listed_one_per_line_even_with_missing_fields(outcome: Outcome) -> None:
    known = Run(outcome.folder, {"task": "examples.fashion_mnist.task:FashionMnist"}, 1.8e9, "done", outcome)
    unknown = Run(Path("runs/r-000"), {}, 1.7e9, "stopped", None)
    header, first, second = printed(run_output_formatting.render_runs([known, unknown])).splitlines()
    assert header.split() == ["run", "status", "task", "result", "took", "started"]
    assert first.split()[:6] == ["r-7f3", "done", "FashionMnist", "test", "accuracy", "0.9012"]
    assert second.split()[:3] == ["r-000", "stopped", "?"]


@pytest.mark.parametrize("width", [70, 200])
def test_a_long_failure_reason_does_not_crowd_out_run_names(outcome: Outcome, width: int) -> None:
    why = "every worker failed " * 20
    runs = [Run(outcome.folder, {"task": "task:Houses"}, 1.8e9, "failed", outcome, failure=why)] * 2
    for line in printed(run_output_formatting.render_runs(runs), width).splitlines()[1:]:
        assert line.split()[:4] == ["r-7f3", "failed", "Houses", "every"]


def test_a_run_that_stopped_can_be_resumed(outcome: Outcome) -> None:
    spec = {
        "task": "a:B",
        "train": {"workers": 4, "quorum": {"static": {"k": 3}}, "optimizer": {"name": "sgd", "lr": 1}},
    }
    text = printed(run_output_formatting.render_run(Run(outcome.folder, spec, 1.8e9, "stopped", None)))
    assert text.startswith("stopped  r-7f3")
    assert "workers         4, quorum static: {k: 3}" in text
    assert "ripieno resume r-7f3" in text


def decided(round_: int, wait_for: int, why: str) -> DecisionRecord:
    return DecisionRecord(round_, 4, 4, 1, Decision(wait_for, why))


def closed(round_: int, wait_for: int) -> ClosedRound:
    return ClosedRound(round_, round_ * 1.0, round_ + 0.25, round_ + 0.5, wait_for, 4, 4, wait_for)


HISTORY: list[DecisionRecord | ClosedRound] = [
    decided(1, 4, "too early"), closed(1, 4),
    decided(2, 3, "0.5 s a round"), closed(2, 3),
    decided(3, 3, "0.6 s a round"), closed(3, 3),
    decided(4, 4, "a worker left"), decided(4, 2, "it is back"), closed(4, 2),
]  # fmt: skip


def test_decisions_are_shown_when_they_change() -> None:
    rows = [DecisionTable().format_span(span) for span in group_rounds(HISTORY)]
    assert rows == [
        "        1         4        4        4       4   500 ms  too early",
        "      2-3         4        4        3       3   500 ms  0.6 s a round",
        "        4         4        4        2       2   500 ms  it is back",
    ]
    assert HEADER.index("why") == rows[0].index("too early")


def test_a_row_has_the_reason_of_its_last_round() -> None:
    (span,) = group_rounds([decided(1, 4, "no statistics"), closed(1, 4), decided(2, 4, "fastest"), closed(2, 4)])
    assert span.decided.decision.why == "fastest"


def test_long_reasons_are_printed_once_and_rows_keep_their_figures() -> None:
    reason, table = "a reason that is too long " * 6, DecisionTable()
    whys = [f"{reason}; loss gap 0.25", f"{reason}; loss gap 0.125", "a plug-in's own words " * 9]
    records = [record for k, why in enumerate(whys, 1) for record in (decided(k, k, why), closed(k, k))]
    rows, legend = [table.format_span(span) for span in group_rounds(records)], table.format_legend()
    assert [row[HEADER.index("why") :] for row in rows[:2]] == ["[1] loss gap 0.25", "[1] loss gap 0.125"]
    assert rows[2].count("plug-in's") == 9
    assert " ".join(legend.split()).count(f"[1] {reason}") == 1
    assert all(f" {term}  " in legend for term in [*HEADER.split()[1:], "loss gap"])
    assert max(map(len, "\n".join([*rows, legend]).splitlines())) <= WIDTH


def test_all_decisions_are_shown_on_request() -> None:
    assert [(span.first, span.decided.decision.why) for span in group_rounds(HISTORY, every=True)] == [
        (1, "too early"),
        (2, "0.5 s a round"),
        (3, "0.6 s a round"),
        (4, "it is back"),
    ]


def test_a_stopped_chain_counts_its_stages_and_points_to_the_last(outcome: Outcome) -> None:
    rows = (("stage 1", "r-7f3.1-train: done"), ("stage 2", "r-7f3.2-merge: failed"))
    chain = replace(outcome, outcome="failed", done=1.0, total=0.0, unit="of 2 stages", rows=rows)
    text = printed(run_output_formatting.render_outcome(chain))
    assert "1 of 2 stages" in text
    assert "ripieno show r-7f3.2-merge" in text


DONE = """
done  r-7f3  5 epochs · 4,690 rounds · 0:02:31

test accuracy   0.9012
test loss       0.2871
time saved      50% vs. waiting for all workers (0:02:31 instead of 0:05:02 for the same data; 56% for the
                same number of rounds); estimated from the timings of 4 workers
goodput         93% of worker results were used
model           runs/r-7f3/model.safetensors (sha256 3fa93fa93fa9…)
journal         runs/r-7f3/journal
MLflow          run 8c1

curves          mlflow ui --backend-store-uri sqlite:////data/mlflow.db
decisions       ripieno show r-7f3 --why
reproduce       ripieno replay r-7f3
"""

PLAN = """
task            examples.fashion_mnist.task:FashionMnist
model           421,642 parameters
data            60,000 samples
workers         4, quorum static: {k: 3}
resources       needs 5 CPU; has 2 CPU (processes will share CPUs)
state           runs
cluster         this machine (RAY_ADDRESS is not set)
tracking        sqlite:///mlflow.db (set in the spec)

all checks passed; nothing was started
"""

TROUBLED = """
goodput           93% of worker results were used; computing them took 61% of the workers' time
failed            1 lost worker, 2 non-finite; 1 retried
duplicates        3 results ignored
workers lost      1; 1 returned or replaced
worker recovery   4.20 s, from the loss of a worker until its replacement took part in a round
engine recovery   12.0 s median, 31.0 s max, from the crash of the run's main process to the next round
memory            412 MB peak in the run's main process
"""
