"""The pool contract on Ray, with workers as actors of a real cluster."""

from __future__ import annotations

import io
import json
import os
import signal
import socket
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from ripieno.cluster.launchers import CannotFit, Launcher, Member, RayLauncher, ResourceRequest, check_fits
from ripieno.cluster.launchers.errors import EngineUnreachable
from ripieno.cluster.shared_memory_cleanup import reap
from ripieno.orchestrator.engine.core.messages import Cause, Joined, Left
from ripieno.orchestrator.runtime.workers.worker_launch import find_own_host
from tests.contract.test_launchers import LauncherContract
from tests.support.remote_pool import PoolHarness
from tests.support.remote_worker import wait_until

NAMES = ["worker-0", "worker-1"]
pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore")]  # Ray's own


@pytest.fixture(scope="module")
def place(ray_cluster: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[PoolHarness]:
    place = PoolHarness(tmp_path_factory.mktemp("ray") / "shared", NAMES, launcher=RayLauncher(ray_cluster))
    yield place
    place.pool.close()


def pid_of(place: PoolHarness, worker: str, number: int) -> int:
    place.ask(number, worker, "pid")
    return int(place.results(number)[0].metrics["pid"])


def test_each_worker_does_its_work_in_a_process_of_its_own(place: PoolHarness) -> None:
    pids = {pid_of(place, name, number) for number, name in enumerate(NAMES)}
    assert len(pids) == len(NAMES)
    assert os.getpid() not in pids


def test_a_killed_actor_loses_its_work_and_is_back_under_its_name(place: PoolHarness, tmp_path: Path) -> None:
    pid = pid_of(place, "worker-1", 10)
    place.ask(11, "worker-1", "wait", file=str(tmp_path / "go"))
    wait_until((tmp_path / "go.begun").exists)
    os.kill(pid, signal.SIGKILL)
    assert place.event(Left).worker == "worker-1"
    failure = place.results(11)[0].failure
    assert failure is not None
    assert failure.cause is Cause.LOST_WORKER
    assert place.event(Joined).worker == "worker-1"
    assert pid_of(place, "worker-1", 12) != pid


class TestRayLauncher(LauncherContract):
    """Shares a cluster of eight CPUs with the workers above, so a restart needs resources to be released."""

    @pytest.fixture
    def launcher(self, place: PoolHarness, ray_cluster: str) -> Launcher:
        return RayLauncher(ray_cluster)


class TestSharedActors(LauncherContract):
    """Members share one actor, as on a private Ray instance. This process is already connected."""

    @pytest.fixture
    def launcher(self, place: PoolHarness) -> Launcher:
        return RayLauncher(None)


def test_a_node_that_does_not_see_the_users_folder_gets_a_copy(
    ray_cluster: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = io.BytesIO()
    with zipfile.ZipFile(files, "w") as package:
        package.writestr("src/far.py", "import shutil\n\ndef go(there):\n    shutil.copy('near', there)\n")
        package.writestr("near", "a file beside it")
    monkeypatch.setattr(sys, "path", ["/nowhere/project/src", *sys.path])
    launcher = RayLauncher(ray_cluster, code={"/nowhere/project": files.getvalue()})
    try:
        launcher.set_members([Member("far", "far:go", str(tmp_path / "there"))], Mock())
        wait_until((tmp_path / "there").exists)
    finally:
        launcher.close()
    assert (tmp_path / "there").read_text() == "a file beside it"


@pytest.mark.parametrize("needed", [True, False])
def test_a_node_that_cannot_connect_to_the_engine_is_named_with_the_address(
    ray_cluster: str, tmp_path: Path, needed: bool
) -> None:
    with socket.socket() as closed, closing(RayLauncher(ray_cluster)) as launcher:
        closed.bind(("127.0.0.1", 0))
        engine, watcher = f"127.0.0.1:{closed.getsockname()[1]}", Mock()
        entry = "tests.support.remote_worker:report_start"
        members = [Member("worker", entry, str(tmp_path / "started"), needed=needed, engine=engine)]
        if needed:
            with pytest.raises(EngineUnreachable) as raised:
                launcher.set_members(members, watcher)
            message = str(raised.value)
        else:
            launcher.set_members(members, watcher)
            wait_until(lambda: watcher.died.called)
            message = watcher.died.call_args.args[1]
    assert engine in message
    assert socket.gethostname() in message
    assert list(tmp_path.glob("started-*")) == []


@pytest.mark.parametrize("address", ["auto", "localhost:{port}", "127.0.0.1:{port}", "{host}:{port}"])
def test_workers_connect_to_this_machines_cluster_address(
    ray_cluster: str, monkeypatch: pytest.MonkeyPatch, address: str
) -> None:
    host, _, port = ray_cluster.rpartition(":")
    monkeypatch.setenv("RAY_ADDRESS", ray_cluster)  # what "auto" looks for
    assert find_own_host(address.format(host=host, port=port)) == host


def test_an_unsatisfiable_resource_request_is_rejected_before_start(ray_cluster: str) -> None:
    assert check_fits(ray_cluster, [ResourceRequest()] * 8) == {"CPU": 8, "GPU": 0}
    with pytest.raises(CannotFit, match=r"9 CPUs.*8 CPUs"):
        check_fits(ray_cluster, [ResourceRequest()] * 9)
    with pytest.raises(CannotFit, match="1 CPU and 1 GPU"):
        check_fits(ray_cluster, [ResourceRequest(1, 1)])


class Engine:
    """A driver in a process of its own, with all the processes below it."""

    def __init__(self, folder: Path, address: str) -> None:
        self.folder = folder
        command = [sys.executable, "-m", "tests.support.remote_engine", str(folder), address]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self.process.stdout is not None
        lines = iter(self.process.stdout.readline, "")
        reported = next((line for line in lines if line.startswith("{")), None)
        assert reported is not None, f"the engine ended with {self.process.wait()}"
        self.workers = [psutil.Process(pid) for pid in json.loads(reported)["pids"]]
        self.below = psutil.Process(self.process.pid).children(recursive=True)

    def gone(self) -> bool:
        return not any(_lives(process) for process in [*self.workers, *self.below])


def _lives(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def test_a_killed_engines_actors_exit_and_the_next_engine_clears_its_folder(ray_cluster: str, tmp_path: Path) -> None:
    engine = Engine(tmp_path, ray_cluster)
    engine.process.kill()
    wait_until(engine.gone)
    assert reap(tmp_path, "shared") == [tmp_path / "shared"]
    assert not (tmp_path / "shared").exists()


@pytest.mark.soak
@pytest.mark.parametrize("ending", ["closed", "killed"])
def test_an_engine_with_private_ray_leaves_no_process(ending: str, tmp_path: Path) -> None:
    """Two agents of a killed Ray instance look for their head for another minute before they exit."""
    engine = Engine(tmp_path, "local")
    if ending == "killed":
        engine.below = [process for process in engine.below if not process.name().endswith("Agent")]
    assert any("raylet" in process.name() for process in engine.below)
    if ending == "killed":
        engine.process.kill()
    else:
        assert engine.process.stdin is not None
        engine.process.stdin.close()
    wait_until(engine.gone)
    engine.process.wait(10)
    if ending == "closed":
        assert not (tmp_path / "shared").exists()
