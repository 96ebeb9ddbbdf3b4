"""Controller commands with a missing controller or invalid arguments."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from msgspec import structs

from ripieno.orchestrator.controller.admission_control import AdmissionRules
from ripieno.orchestrator.controller.grpc_service import ServiceSettings, serve_rpcs
from ripieno.orchestrator.controller.heartbeats import Heartbeats
from ripieno.orchestrator.controller.run_queue import Entry, Queue
from ripieno.orchestrator.controller.scheduling import Fifo, Las, decide
from ripieno.orchestrator.controller.scheduling.cluster_model import UNITS, Cluster, Node, Plan, Run, Shape, Slot
from ripieno.orchestrator.controller.scheduling_log import DecisionLog
from ripieno.orchestrator.runs.client.credentials_file import FILE
from ripieno.orchestrator.runs.client.run_status import DesiredState, Status
from tests.cli.test_commands import ripieno
from tests.support.message_assertions import Mentions

SPEC = "task: tests.support.digits_task:Digits\ntrain: {workers: 1}\ntracking: {enabled: false}\n"


@pytest.fixture(autouse=True)
def _enter_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAY_ADDRESS", raising=False)


def test_submit_without_a_controller_explains_how_to_start_one_and_queues_nothing(tmp_path: Path) -> None:
    (tmp_path / "train.yaml").write_text(SPEC)
    code, out, error = ripieno("submit", "train.yaml")
    assert (code, out) == (2, "")
    assert f"ripieno controller --local --state {tmp_path / 'runs'}" in error.replace("\n", "")
    assert not (tmp_path / "runs").exists()


def test_a_run_is_deprioritized_paused_and_resumed(tmp_path: Path) -> None:
    queue = Queue(tmp_path / "runs")
    queue.add(Entry(run="sweep", spec={}, cwd="", folder="", kind="CPU", submitted_s=0.0))
    with serve_rpcs(
        queue, Heartbeats(), ServiceSettings("127.0.0.1:0", AdmissionRules({"CPU": 4})), queue.folder / FILE
    ):
        code, out, _ = ripieno("priority", "sweep", "-5")
        assert (code, "priority -5" in out) == (0, True)
        assert ripieno("pause", "sweep")[0] == 0
        assert (queue.get("sweep").priority, queue.get("sweep").wish) == (-5, DesiredState.PAUSE)
        queue.change("sweep", status=Status.PAUSED)
        assert re.search("^sweep +paused", ripieno("list")[1], re.MULTILINE)
        assert ripieno("resume", "sweep")[0] == 0
        assert queue.get("sweep").wish is DesiredState.RUN
    assert ripieno("resume", "sweep") == (2, "", Mentions("no runs")), (
        "without a controller, a run that never started cannot be resumed locally"
    )


@pytest.mark.parametrize("command", ["cancel", "pause"])
def test_controller_commands_fail_without_a_controller(tmp_path: Path, command: str) -> None:
    code, _, error = ripieno(command, "sweep")
    assert code == 2
    assert "ripieno controller --local" in error
    assert not (tmp_path / "runs").exists()


def test_logs_of_an_unknown_run_need_no_controller(tmp_path: Path) -> None:
    code, _, error = ripieno("logs", "sweep")
    assert code == 2
    assert "no runs" in error
    assert not (tmp_path / "runs").exists()


def test_controller_options_are_validated() -> None:
    code, _, error = ripieno("controller")
    assert code == 2
    assert "RAY_ADDRESS" in error
    assert "--local" in error


def test_an_unreachable_cluster_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")
    code, _, error = ripieno("controller")
    assert (code, "Ray" in error, "127.0.0.1:1" in error) == (2, True, True)


def test_remote_engines_need_a_reachable_controller_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")
    code, _, error = ripieno("controller", "--engines-on-ray")
    assert (code, "--listen 0.0.0.0:7300" in error) == (2, True), error


def test_invalid_autoscaling_limits_are_rejected() -> None:
    for given, expected in (("H100=8", "'H100'"), ("GPU=8", "--local")):
        code, _, error = ripieno("controller", "--local", "--grows-to", given)
        assert (code, expected in error) == (2, True), error


@pytest.mark.parametrize(
    "given", ["share ann", "share ann=", "share =2", "share ann=0", "share ann=nan", "quota ann=1.5"]
)
def test_an_invalid_share_or_quota_is_rejected(given: str) -> None:
    option, text = given.split()
    code, _, error = ripieno("controller", "--local", f"--{option}", text)
    assert (code, f"'{text}'" in error, "NAME=NUMBER" in error) == (2, True, True)


def test_a_damaged_queue_is_named_and_left_as_it_is(tmp_path: Path) -> None:
    queue = tmp_path / "runs" / "controller" / "queue.db"
    queue.parent.mkdir(parents=True)
    queue.write_bytes(b"no database at all" * 100)
    code, _, error = ripieno("controller", "--local")
    assert code == 1
    assert (f"sqlite:///{queue}" in error, "file is not a database" in error) == (True, True)
    assert queue.read_bytes() == b"no database at all" * 100


@pytest.mark.parametrize("url", ["postgres", "nosuch://ann:secret@host/queue"])
def test_an_invalid_database_url_is_rejected(url: str) -> None:
    code, _, error = ripieno("controller", "--local", "--database", url)
    assert (code, "postgresql+psycopg://" in error, "secret" in error) == (2, True, False)


def test_scheduling_decisions_are_replayed_and_compared(tmp_path: Path) -> None:
    decisions = DecisionLog(Queue(tmp_path / "runs"))
    sizes = {"wide": 3, "small": 1, "tiny": 1}
    runs = [Run(run, "ann", 0.0, Shape(gpu=size * UNITS), (1,)) for run, size in sizes.items()]
    cluster = Cluster(0.0, [Node("a", gpu=3 * UNITS)], [structs.replace(runs[0], slots=(Slot("a"),)), *runs[1:]])
    decisions.record(Fifo(), cluster, decide(cluster, Fifo()))  # changes nothing
    cluster = structs.replace(cluster, runs=runs[1:])
    decisions.record(Fifo(), cluster, decide(cluster, Fifo()))
    assert ripieno("controller", "replay")[:2] == (0, "replayed 1 decision: all identical\n")
    decisions.record(Las(), cluster, Plan({"small": (Slot("a"),)}))
    code, output, _ = ripieno("controller", "replay")
    assert code == 1
    assert "cluster: tiny gets 1 on a instead of 0\nreplayed 2 decisions: 1 different\n" in output
    assert ripieno("controller", "replay", "--policy", "goodput")[0] == 0
    assert ripieno("controller", "replay", "--policy", "best") == (2, "", Mentions("best … goodput"))
