"""The shell scripts of deploy/, with stubs for Ray, Slurm and Ripieno."""

from __future__ import annotations

import os
import signal
import socket
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from pathlib import Path

import psutil
import pytest

from tests.support.message_assertions import Mentions
from tests.support.remote_worker import wait_until
from tests.support.slurm_stand_in import SRUN, make_job_variables

DEPLOY = Path(__file__).parents[2] / "deploy"
PATIENCE_S = 30.0

CALLED = """
import os, signal, socket, subprocess, sys

def called():
    with open(os.environ["CALLS"], "a") as calls:
        print(os.getpid(), os.path.basename(sys.argv[0]), os.environ.get("RAY_ADDRESS"), *sys.argv[1:], file=calls)
"""
RAY = """
options = dict(word.split("=") for word in sys.argv if "=" in word)
os.makedirs(options["--temp-dir"], exist_ok=True)
called()
if "--head" in sys.argv:
    listens = socket.create_server(("", int(options["--port"])))
signal.pause()
"""
SAVES_UNTIL_TOLD = """
signals = {signal.SIGTERM, signal.SIGUSR1}
signal.pthread_sigmask(signal.SIG_BLOCK, signals)
called()
while signal.sigwait(signals) == signal.SIGTERM:
    called()
sys.exit(130)
"""
RUNS_UNTIL_SIGNALED = """
signal.signal(signal.SIGTERM, lambda *_: sys.exit(130))
called()
signal.pause()
"""

Start = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Start a script of deploy/ with fake commands written in Python.

    Each `called()` appends a line to tmp_path/calls: process, name, RAY_ADDRESS and arguments.
    """
    started: list[subprocess.Popen[str]] = []

    def start(script: str, *words: str, environment: Mapping[str, str], **commands: str) -> subprocess.Popen[str]:
        for name, program in {"python3": "", **commands}.items():  # python3 waits for Ray's nodes
            (tmp_path / name).write_text(f"#!{sys.executable} -IS\n{CALLED}{program}")
            (tmp_path / name).chmod(0o755)
        path = os.pathsep.join([str(tmp_path), os.environ["PATH"]])
        process = subprocess.Popen(
            ["bash", DEPLOY / script, *words],
            env={"PATH": path, "CALLS": str(tmp_path / "calls"), **environment},
            start_new_session=True,
            text=True,
        )
        started.append(process)
        return process

    yield start
    for process in started:
        try:
            os.killpg(process.pid, signal.SIGKILL)
        except ProcessLookupError:
            continue
        process.wait()


def calls(folder: Path, name: str, count: int = 1) -> Sequence[Sequence[str]]:
    """Wait for this many calls of a command and return them."""
    last_s = time.monotonic() + PATIENCE_S
    while True:
        lines = (folder / "calls").read_text().splitlines() if (folder / "calls").exists() else []
        if len(found := [line.split() for line in lines if line.split()[1] == name]) >= count:
            return found
        assert time.monotonic() < last_s, f"{name} was called {len(found)} times, not {count}: {lines}"
        time.sleep(0.02)


def test_a_slurm_job_exits_with_its_runs_code_and_cleans_up(start: Start, tmp_path: Path) -> None:
    job = start(
        "slurm.sh",
        "train.yaml",
        environment=make_job_variables(os.getpid(), 2),
        ray=RAY,
        srun=SRUN,
        ripieno="called()\nsys.exit(3)",
    )
    assert job.wait(PATIENCE_S) == 3
    ((_, _, address, *words),) = calls(tmp_path, "ripieno")
    assert words == ["run", "train.yaml"]
    nodes = calls(tmp_path, "ray")
    assert sum("--head" in node for node in nodes) == 1
    assert all("--head" in node or f"--address={address}" in node for node in nodes)
    assert not [node for node in nodes if psutil.pid_exists(int(node[0]))]
    assert not Path(f"/tmp/ripieno-{os.getpid()}").exists()


def test_a_signaled_slurm_job_stops_its_run_first(start: Start, tmp_path: Path) -> None:
    job = start(
        "slurm.sh",
        "a.yaml",
        environment=make_job_variables(os.getpid(), 1),
        ray=RAY,
        srun=SRUN,
        ripieno=RUNS_UNTIL_SIGNALED,
    )
    calls(tmp_path, "ripieno")
    job.terminate()
    assert job.wait(PATIENCE_S) == 130


def test_a_preempted_slurm_job_keeps_its_head_and_signals_its_run_once(start: Start, tmp_path: Path) -> None:
    job = start(
        "slurm.sh",
        "a.yaml",
        environment=make_job_variables(os.getpid(), 1),
        ray=RAY,
        srun=SRUN,
        ripieno=SAVES_UNTIL_TOLD,
    )
    ((run, *_),) = calls(tmp_path, "ripieno")
    (srun,) = (child for child in psutil.Process(job.pid).children() if child.name() == "srun")
    wait_until(lambda: any(child.name() == "sleep" for child in srun.children(recursive=True)))
    srun.send_signal(signal.SIGUSR2)
    calls(tmp_path, "ripieno", 2)
    job.terminate()  # the time limit, which the preemption has moved
    ((head, *_),) = calls(tmp_path, "ray")
    assert psutil.Process(int(head)).status() != psutil.STATUS_ZOMBIE
    with pytest.raises(subprocess.TimeoutExpired):
        job.wait(0.5)
    os.kill(int(run), signal.SIGUSR1)
    assert job.wait(PATIENCE_S) == 130
    assert len(calls(tmp_path, "ripieno")) == 2


@pytest.mark.parametrize("ends", ["ray", "ripieno"])
def test_the_controllers_container_ends_with_its_node_and_with_its_controller(
    start: Start, tmp_path: Path, ends: str
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as head:
        address = f"127.0.0.1:{head.getsockname()[1]}"
        container = start(
            "controller.sh",
            *("--share", "ann=3"),
            environment={"RAY_ADDRESS": address},
            ray="called()\nsignal.pause()",
            ripieno="called()\nsignal.pause()",
            wget="",
        )
        (controller,), (node,) = calls(tmp_path, "ripieno"), calls(tmp_path, "ray")
    served = "controller --listen 0.0.0.0:7300 --metrics 0.0.0.0:7301 --state /state --stop-engines --share ann=3"
    assert " ".join(controller[3:]) == served
    assert f"--address={address}" in node
    psutil.Process(int({"ray": node, "ripieno": controller}[ends][0])).kill()
    assert container.wait(PATIENCE_S) == 128 + signal.SIGKILL


def test_the_controllers_container_forwards_sigterm_and_keeps_its_node_until_the_controller_exits(start, tmp_path):
    stops = "signal.signal(signal.SIGTERM, lambda *_: called())\ncalled()\nwhile True: signal.pause()"
    with socket.create_server(("127.0.0.1", 0)) as head:
        environment = {"RAY_ADDRESS": f"127.0.0.1:{head.getsockname()[1]}"}
        container = start(
            "controller.sh", environment=environment, ray="called()\nsignal.pause()", ripieno=stops, wget=""
        )
        (controller,), (node,) = calls(tmp_path, "ripieno"), calls(tmp_path, "ray")
    container.terminate()
    calls(tmp_path, "ripieno", 2)
    assert container.poll() is None
    assert psutil.pid_exists(int(node[0]))
    psutil.Process(int(controller[0])).kill()
    assert container.wait(PATIENCE_S) == 143


def test_the_controllers_ray_node_does_not_get_the_database_password(start, tmp_path):
    reports = "sys.argv.append(str('s3cret' in str(os.environ)))\ncalled()\nsignal.pause()"
    with socket.create_server(("127.0.0.1", 0)) as head:
        environment = {"RAY_ADDRESS": f"127.0.0.1:{head.getsockname()[1]}", "PGPASSWORD": "s3cret"}
        environment["RIPIENO_DATABASE"] = "postgresql://u:s3cret@db/queue"
        start("controller.sh", environment=environment, ray=reports, ripieno=reports, wget="")
        (controller,), (node,) = calls(tmp_path, "ripieno"), calls(tmp_path, "ray")
    assert (controller[-1], node[-1]) == ("True", "False")


def test_an_existing_sqlite_queue_moves_to_its_own_volume_once(start, tmp_path):
    database, volume = tmp_path / "state/controller/queue.db", tmp_path / "queue"
    database.parent.mkdir(parents=True)
    volume.mkdir()
    for run in ("before", "after", "later"):
        with closing(sqlite3.connect(database)) as connection, connection:
            connection.execute(f"CREATE TABLE {run} (a)")
        with socket.create_server(("127.0.0.1", 0)) as head:
            folders = {"STATE_FOLDER": str(tmp_path / "state"), "QUEUE_FOLDER": str(volume)}
            environment = {"RAY_ADDRESS": f"127.0.0.1:{head.getsockname()[1]}", **folders}
            container = start("controller.sh", environment=environment, ray="signal.pause()", ripieno="", wget="")
            assert container.wait(PATIENCE_S) == 0
    assert database.resolve() == volume / "queue.db"
    with closing(sqlite3.connect(volume / "queue.db")) as connection:
        assert connection.execute("SELECT count(*) FROM sqlite_master").fetchone() == (3,)


@pytest.mark.slow
def test_a_slurm_job_fails_if_its_nodes_do_not_join(start, tmp_path, capfd):
    environment = {**make_job_variables(os.getpid(), 2), "JOIN_TIMEOUT_S": "0"}
    python3 = f"os.execv({sys.executable!r}, [{sys.executable!r}, *sys.argv[1:]])"
    job = start("slurm.sh", environment=environment, ray=RAY, srun=SRUN, ripieno="called()", python3=python3)
    assert job.wait(4 * PATIENCE_S) == 1
    assert capfd.readouterr().err == Mentions("0 … 2 … JOIN_TIMEOUT_S")
    assert calls(tmp_path, "ripieno", 0) == []
