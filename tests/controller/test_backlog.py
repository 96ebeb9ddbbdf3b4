"""Two users' backlog on real Ray, under a controller whose clock is moved by days."""

from pathlib import Path

import pytest
from mlflow import MlflowClient

from ripieno.orchestrator.controller.run_queue import Queue
from ripieno.orchestrator.controller.scheduling_log import DecisionLog
from tests.cli.test_commands import ripieno
from tests.controller.test_nodes import HOLD, NOTE, _start_nodes_quickly, start_team  # noqa: F401
from tests.support.controller_deployment import eventually
from tests.support.forked_controller import CLOCK_FILE

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.filterwarnings("ignore"), pytest.mark.timeout(900)]

TRAIN = {"workers": 1, "epochs": 1, "batch_size": 4, "optimizer": {"name": "sgd", "lr": 0.1}}
SEARCH = {
    "objective": "node_work:score",
    "metric": "loss",
    "mode": "min",
    "space": {"x": {"float": [1, 2]}},
    "trials": 2,
    "workers": 1,
}


def move_clock(hours):
    """Set the controller's lead, and wait for a whole pass with it."""
    Path("clock.new").write_text(str(3600 * hours))
    Path("clock.new").rename(CLOCK_FILE)
    for _ in range(2):
        Path("clock.read").unlink(missing_ok=True)
        eventually(Path("clock.read").exists)


def count_starts(run):
    return len(Path(f"{run}.tries").read_text().split()) if Path(f"{run}.tries").exists() else 0


def wait_until_working(*runs):
    queue = Queue(Path("runs"))
    eventually(
        lambda: all(entry.status == "running" and not entry.ledger.is_starting for entry in map(queue.get, runs))
    )


def test_a_backlog_finishes_and_no_command_starts_twice(tmp_path):
    (tmp_path / CLOCK_FILE).write_text("0")
    half = {"resources": {"per_worker": {"cpu": 0.5}}}  # a Task's aggregator takes the other half of a CPU
    ann = {"gpu": 0, "schedule": {"project": "ann"}}
    ben = {"gpu": 0, "schedule": {"project": "ben"}}
    with start_team(tmp_path, [0]) as team:
        team.submit("ann-0", HOLD, **ann)
        team.submit("ann-task", task="node_work:Held", train=TRAIN, **half, **ann)
        wait_until_working("ann-0", "ann-task")
        eventually(lambda: team.client.run("ann-task").done)
        move_clock(2)
        team.submit("ben-0", HOLD, **ben)
        eventually(lambda: count_starts("ben-0"))
        team.submit("ann-1", HOLD, **ann)
        team.submit("ben-1", HOLD, **ben)
        team.submit("ben-task", task="node_work:Held", train=TRAIN | {"batch_size": 400}, **half, **ben)
        team.submit("ben-search", search=SEARCH, **ben)
        for hours in (5, 7, 13, 26, 50, 100):
            move_clock(hours)
        commands = ["ann-0", "ann-1", "ben-0", "ben-1"]
        task, *_ = team.finish("ann-task", "ben-task", "ben-search", *commands)
        assert [*map(count_starts, commands)] == [1] * 4
        assert task.evictions >= 1
        assert 0 < task.lost_hours < 0.25 < 2 < task.used_hours
        decisions = [logged.decision for logged in DecisionLog(Queue(Path("runs"))).iter_all()]
        assert any(decision.reservations for decision in decisions)
        assert all(decision.recompute() == decision.placed for decision in decisions)


@pytest.mark.soak
def test_commands_that_claim_to_resume_yield_and_their_losses_are_shown(tmp_path):
    (tmp_path / CLOCK_FILE).write_text("0")
    with start_team(tmp_path, [2]) as team:
        reports = f"{NOTE}; until [ -e finish ]; do touch $RIPIENO_SAVED_FILE; sleep 0.3; done"
        team.submit("reports", reports, schedule={"project": "ann"})
        options = (
            "--detach",
            "--name",
            "deaf",
            "--gpus",
            "1",
            "--set",
            "command.grace_s=1",
            "--set",
            "schedule.project=ann",
        )
        code, out, error = ripieno("submit", *options, "--resumes", "--", "sh", "-c", f"trap '' TERM; {HOLD}")
        assert (code, out.strip(), "preempted" in error) == (0, "deaf", True), error
        wait_until_working("reports", "deaf")
        eventually(lambda: count_starts("reports") and count_starts("deaf"))
        move_clock(13)
        team.submit("wide", NOTE, gpu=2, schedule={"project": "ben"})
        assert team.client.wait("wide").status == "done"
        reporting, deaf = team.finish("reports", "deaf")
        assert (count_starts("reports"), count_starts("deaf")) == (2, 2)
        assert reporting.lost_hours < 0.25 < 13 < deaf.lost_hours < deaf.used_hours
        lost_h = sum(row.lost_gpu_hours for row in team.client.usage())
        assert lost_h == pytest.approx(reporting.lost_hours + deaf.lost_hours)
        assert f"{lost_h:.2f}" in ripieno("usage")[1]
        assert all(text in ripieno("show", "deaf")[1] for text in (f"{deaf.lost_hours:.2f}", "wide"))
        mlflow = MlflowClient(f"sqlite:///{tmp_path}/mlflow.db")
        (tracked,) = mlflow.search_runs([experiment.experiment_id for experiment in mlflow.search_experiments()])
        tags = tracked.data.tags
        assert float(tags["ripieno.lost_gpu_hours"]) == pytest.approx(deaf.lost_hours, abs=1e-3)
        assert deaf.lost_hours < float(tags["ripieno.gpu_hours"]) <= deaf.used_hours
        assert "wide" in tags["ripieno.preemption"]
