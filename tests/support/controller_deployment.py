"""A team's platform: controllers, their database, a Ray cluster and MLflow, each of which can be killed."""

from __future__ import annotations

import json
import os
import secrets
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, chdir, contextmanager, nullcontext, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import psutil
import pytest

from ripieno.orchestrator.cli import forkserver_entry_point
from ripieno.orchestrator.controller import engine_processes
from ripieno.orchestrator.runs.client.credentials_file import Access, get_local_access_file
from tests.support.fork_server import get_fork_server
from tests.support.forked_command import Command
from tests.support.mlflow_server import MlflowServer
from tests.support.ports import free_port
from tests.support.postgresql import Server
from tests.support.ray_cluster import ATTEMPTS, HEAD, NODE, SmallCluster, without_api_server
from tests.support.ray_environment import ray_environment

PATIENCE_S = 900.0  # the machine may be busy
CPUS = 2
FAST_FAILURE_DETECTION = {  # makes Ray detect a lost node or head quickly
    "RAY_health_check_initial_delay_ms": "1000",
    "RAY_health_check_period_ms": "500",
    "RAY_health_check_timeout_ms": "1000",
    "RAY_health_check_failure_threshold": "3",
    "RAY_gcs_rpc_server_reconnect_timeout_s": "5",
}


class Deployment:
    """A deployment in a folder, on nodes with CPUS CPUs each. Every killed service is restarted.

    `shares` are the users' fair shares.
    """

    def __init__(self, folder: Path, shares: Mapping[str, int], stack: ExitStack) -> None:
        self.folder, self._shares, self._stack, self._port = folder, shares, stack, free_port()
        self.database = Server(Path(stack.enter_context(TemporaryDirectory(dir="/tmp"))))  # private permissions
        self.database.start()
        stack.callback(self.database.stop)
        (folder / "mlflow").mkdir()
        self.mlflow = MlflowServer(folder / "mlflow")
        self.mlflow.start()
        stack.callback(lambda: self.mlflow.stop())
        self.ray = SmallCluster()
        stack.callback(self.ray.shutdown)
        self._start_head()
        self.controllers: list[Command] = []

    def start_nodes(self, count: int) -> None:
        """Start nodes until there are `count`."""
        while len(self.ray.worker_nodes) < count:
            self._start_node(num_cpus=CPUS)

    def start_controller(self) -> None:
        """Start a controller, as the leader or a standby."""
        log_file = self.folder / f"controller {len(self.controllers)}"
        given = json.dumps([self.database.url, self._shares])
        environment = {"RAY_ADDRESS": self.ray.address}
        started = Command(f"{__name__}:control", given, output=log_file, folder=self.folder, environment=environment)
        self._stack.callback(started.close)
        self.controllers.append(started)
        eventually(lambda: "listening at" in started.read_output() or "takes over" in started.read_output())

    def kill_controller(self) -> None:
        """Kill the leader, and start a new standby."""
        eventually(lambda: self._find_leader() is not None)
        if (leads := self._find_leader()) is not None:
            leads.close()

    def kill_node(self) -> None:
        count = len(self.ray.worker_nodes)
        self.ray.remove_node(next(iter(self.ray.worker_nodes)), allow_graceful=False)
        self.start_nodes(count)

    def kill_head(self) -> None:
        """Kill the head and all nodes, which could not join the next head."""
        count = len(self.ray.worker_nodes)
        for node in [*self.ray.worker_nodes, self.ray.head_node]:
            self.ray.remove_node(node, allow_graceful=False)
        self._start_head()
        self.start_nodes(count)

    def kill_mlflow(self) -> None:
        self.mlflow.stop()
        self.mlflow.start()

    def kill_database(self) -> None:
        self.database.stop()
        self.database.start()

    def runs(self) -> list[psutil.Process]:
        """Return the processes of all runs: any other process that works in this folder."""
        others, found = {os.getpid(), self.mlflow.pid, *(controller.pid for controller in self.controllers)}, []
        for process in psutil.process_iter():
            with suppress(psutil.Error, OSError):
                if process.pid not in others and Path(process.cwd()).is_relative_to(self.folder):
                    found.append(process)
        return found

    def _start_head(self) -> None:
        with without_api_server():
            self._start_node(**HEAD, num_cpus=0, gcs_server_port=self._port)

    def _start_node(self, **options: Any) -> None:
        """Start a node, retrying if Ray times out, as it does after 30 s on a busy machine."""
        this = psutil.Process()
        for left in reversed(range(ATTEMPTS)):
            before = this.children()
            try:
                with chdir("/"):  # a process that works in this folder would count as a run's
                    self.ray.add_node(**{**NODE, **options})
                return
            except Exception:  # Ray raises a bare Exception
                if not left:
                    raise
                for process in {*this.children()} - {*before}:
                    process.kill()

    def _find_leader(self) -> Command | None:
        port = int(Access.read(get_local_access_file(self.folder / "runs")).address.rpartition(":")[2])
        for controller in self.controllers:
            if controller.poll() is None:
                connections = psutil.Process(controller.pid).net_connections("tcp")
                if any(connection.laddr.port == port for connection in connections):
                    return controller
        return None


@contextmanager
def start_deployment(folder: Path, shares: Mapping[str, int], environment: pytest.MonkeyPatch) -> Iterator[Deployment]:
    """Yield a deployment, and afterwards kill it and its remaining runs. `environment` receives its addresses."""
    token = {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": secrets.token_hex(32)}
    with ray_environment(**FAST_FAILURE_DETECTION, **token), ExitStack() as stack:
        deployment = Deployment(folder, shares, stack)
        environment.setenv("MLFLOW_TRACKING_URI", deployment.mlflow.uri)
        try:
            yield deployment
        finally:
            for process in deployment.runs():
                process.kill()


def eventually(condition: Callable[[], bool]) -> None:
    """Poll twice a second, to leave the CPUs to the cluster. Raises AssertionError after PATIENCE_S."""
    last_s = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < last_s, f"not within {PATIENCE_S:g} s"
        time.sleep(0.5)


def control(given: str) -> None:
    """Entry point of a controller's process."""
    database, shares = json.loads(given)
    engine_processes.start_warm_fork_server = lambda: nullcontext(get_fork_server())
    options = [word for user, weight in shares.items() for word in ("--share", f"{user}={weight}")]
    forkserver_entry_point.command(json.dumps(["controller", "--database", database, *options]))
