"""A running single-node Ray cluster with a controller."""

from __future__ import annotations

import os
import secrets
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import psutil
import ray.util

ROOT = Path(__file__).parents[2]
CPUS = 4
WITHIN_S = 120.0


class Cluster(NamedTuple):
    """The controller's `state` folder, and the `environment` that clients need."""

    state: Path
    environment: Mapping[str, str]


@contextmanager
def start_cluster(cpus: int = CPUS, gpus: int = 0) -> Iterator[Cluster]:
    """Start the cluster, and end all its processes on exit. Its GPUs are only declared to Ray."""
    with TemporaryDirectory(dir="/tmp", prefix="su-", ignore_cleanup_errors=True) as folder, ExitStack() as stack:
        with socket.create_server(("", 0)) as free:
            port = free.getsockname()[1]
        environment = {
            "RAY_ADDRESS": f"{ray.util.get_node_ip_address()}:{port}",
            "RAY_AUTH_MODE": "token",
            "RAY_AUTH_TOKEN": secrets.token_hex(32),
            "OMP_NUM_THREADS": "1",
            "PYTHONPATH": str(ROOT),
        }
        head = [str(Path(sys.executable).parent / "ray"), "start", "--head", "--block", f"--port={port}"]
        head += [f"--num-cpus={cpus}", "--include-dashboard=false", "--object-store-memory=104857600"]
        head += [f"--num-gpus={gpus}"] if gpus else []
        # Without this file in its home, the head asks the clouds' metadata addresses where it runs.
        Path(folder, "ray_bootstrap_config.yaml").write_text("provider: {}\n")
        _start([*head, f"--temp-dir={folder}/h", "--disable-usage-stats"], {**environment, "HOME": folder}, stack)
        _wait_until_ready(environment["RAY_ADDRESS"])
        state = Path(folder) / "runs"
        command = [sys.executable, "-m", "ripieno", "controller", "--state", str(state)]
        controller = _start(command, environment, stack)
        assert controller.stdout is not None
        if not any("listening at" in line for line in controller.stdout):
            raise RuntimeError("the controller exited before it started listening")
        yield Cluster(state, environment)


def _start(command: list[str], environment: Mapping[str, str], stack: ExitStack) -> subprocess.Popen[str]:
    process = subprocess.Popen(
        command,
        env=os.environ | environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
        start_new_session=True,
    )

    def end() -> None:
        for member in [*psutil.Process(process.pid).children(recursive=True), psutil.Process(process.pid)]:
            with suppress(psutil.NoSuchProcess):
                member.kill()
        process.wait()

    stack.callback(end)
    return process


def _wait_until_ready(address: str) -> None:
    host, _, port = address.rpartition(":")
    last_s = time.monotonic() + WITHIN_S
    while True:
        try:
            socket.create_connection((host, int(port)), timeout=1).close()
            return
        except OSError:
            if time.monotonic() > last_s:
                raise
            time.sleep(0.2)
