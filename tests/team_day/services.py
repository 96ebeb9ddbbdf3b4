"""The day's deployment: PostgreSQL, MLflow, a controller, Ray's head, and three nodes with simulated GPUs."""

import ctypes
import json
import os
import subprocess
import time
from contextlib import contextmanager
from unittest.mock import patch

from tests.support import breakable_gpus
from tests.support.controller_deployment import Deployment, eventually
from tests.support.forked_command import CLONE_NEWNS, Command

NODES = ("node-1", "node-2", "node-3")
GPUS = 4
MEMORY_BYTES = 8 << 30
USED_BYTES = 5600 << 20
"""A node's cgroup reports this much, plus the real size of a leaking process."""

ADDRESS = "127.0.0.1:7300"  # free, because the day has its own network
CGROUP = "/sys/fs/cgroup"


class Services(Deployment):
    def __init__(self, folder, stack):
        super().__init__(folder, {}, stack)
        self.state = folder / "runs"
        self._origin_s = time.time()
        for node in NODES:
            self._start_gpu_node(node)
        eventually(self.mlflow.healthy)

    def _start_gpu_node(self, node):
        cgroup = self.folder / node / "cgroup"
        cgroup.mkdir(parents=True)
        (cgroup / "memory.max").write_text(f"{MEMORY_BYTES}\n")
        (cgroup / "memory.stat").write_text("inactive_file 0\nactive_file 0\n")
        self.report_memory(node, 0)
        variables = {**breakable_gpus.make_environment(self.folder / node), "TEAM_DAY_NODE": node}
        with patch.dict(os.environ, variables), mock_cgroup(cgroup):
            self._start_node(
                num_cpus=12, num_gpus=GPUS, node_name=node, labels={"host": node}, include_log_monitor=False
            )

    def report_memory(self, node, leaked_bytes):
        file = self.folder / node / "cgroup" / "next"
        file.write_text(f"{USED_BYTES + leaked_bytes}\n")
        file.replace(file.with_name("memory.current"))

    def start_controller(self):
        options = ["--database", self.database.url, "--listen", ADDRESS, "--tracking", self.mlflow.uri]
        controller = Command(
            "tests.team_day.fast_controller:main",
            json.dumps([self._origin_s, options]),
            output=self.folder / f"controller-{len(self.controllers)}.log",
            folder=self.folder,
            environment={"RAY_ADDRESS": self.ray.address},
        )
        self.controllers.append(controller)
        eventually(lambda: "listening at" in controller.read_output() or controller.poll() is not None)
        assert controller.poll() is None, controller.read_output()


@contextmanager
def mock_cgroup(folder):
    """Give the processes that start in this context a mount namespace in which `folder` is their cgroup."""
    assert ctypes.CDLL(None).unshare(CLONE_NEWNS) == 0
    subprocess.run(["mount", "--bind", folder, CGROUP], check=True)
    yield
    assert ctypes.CDLL(None).unshare(CLONE_NEWNS) == 0
    subprocess.run(["umount", CGROUP], check=True)
