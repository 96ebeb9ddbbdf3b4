"""A separate Ray head with token authentication, and job submission to it."""

from __future__ import annotations

import json
import os
import secrets
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import psutil
import ray.util

from tests.support.ports import free_port
from tests.support.ray_environment import make_ray_home

ROOT = Path(__file__).parents[2]
RAY = str(Path(sys.executable).parent / "ray")
PATIENCE_S = 120.0
ATTEMPTS = 3


@dataclass(frozen=True, slots=True)
class Head:
    """A head at `address` (host:port). `environment` has the variables for submitting jobs; `folder` is temporary."""

    address: str
    environment: Mapping[str, str]
    folder: Path


class HeadEnded(Exception):
    """The head has exited while it started."""


@contextmanager
def ray_head(cpus: int = 4, **environment: str) -> Iterator[Head]:
    """Yield a head that takes jobs, and kill it afterwards. Its jobs inherit `environment`.

    On a busy machine, a raylet may give up on its agents, so the head is started several times.
    """
    with ExitStack() as stack:
        for left in reversed(range(ATTEMPTS)):
            try:
                head = stack.enter_context(_start_head(cpus, environment))
                break
            except HeadEnded:
                if not left:
                    raise
        yield head


@contextmanager
def _start_head(cpus: int, environment: Mapping[str, str]) -> Iterator[Head]:
    with TemporaryDirectory(dir="/tmp", prefix="ray-") as folder:  # a short path, since it holds sockets
        token = Path(folder) / "token"
        token.write_text(secrets.token_hex(32))
        token.chmod(0o600)
        given = os.environ | {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN_PATH": str(token)} | environment
        given |= make_ray_home(Path(folder))
        given.pop("RAY_ADDRESS", None)
        port, dashboard, client, agent, agent_grpc = (free_port() for _ in range(5))
        process = subprocess.Popen(
            [
                *(RAY, "start", "--head", "--block", f"--port={port}", f"--num-cpus={cpus}"),
                *("--dashboard-host=127.0.0.1", f"--dashboard-port={dashboard}", f"--ray-client-server-port={client}"),
                *(f"--dashboard-agent-listen-port={agent}", f"--dashboard-agent-grpc-port={agent_grpc}"),
                *("--object-store-memory=104857600", f"--temp-dir={folder}/h", "--disable-usage-stats"),
            ],
            env=given,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        head = psutil.Process(process.pid)
        try:
            url = f"http://127.0.0.1:{dashboard}"
            _wait_for_answer(url, process)
            _wait_for_answer(f"http://127.0.0.1:{agent}/api/local_raylet_healthz", process)  # the agent starts the jobs
            yield Head(f"{ray.util.get_node_ip_address()}:{port}", given | {"RAY_ADDRESS": url}, Path(folder))
        finally:
            for member in [*head.children(recursive=True), head] if process.poll() is None else ():
                with suppress(psutil.NoSuchProcess):
                    member.kill()
            process.wait()


def submit(head: Head, words: Sequence[str], *options: str) -> subprocess.CompletedProcess[str]:
    """Submit a job from this repository and wait for it, unless --no-wait is given. All output goes to stdout."""
    return subprocess.run(
        [RAY, "job", "submit", "--working-dir", ".", *options, "--", *words],
        cwd=ROOT,
        env=head.environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )


def status(head: Head, job: str) -> str:
    """Return the job's status, such as RUNNING, SUCCEEDED, FAILED or STOPPED."""
    return str(_request(head, "GET", job)["status"])


def logs(head: Head, job: str) -> str:
    return str(_request(head, "GET", f"{job}/logs")["logs"])


def stop(head: Head, job: str) -> None:
    """Stop a job like `ray job stop`, without waiting."""
    _request(head, "POST", f"{job}/stop")


def _request(head: Head, method: str, resource: str) -> dict[str, Any]:
    """Call the REST API directly, because `ray job` takes seconds to start."""
    token = Path(head.environment["RAY_AUTH_TOKEN_PATH"]).read_text()
    url = f"{head.environment['RAY_ADDRESS']}/api/jobs/{resource}"
    request = urllib.request.Request(url, method=method, headers={"Authorization": f"Bearer {token}"})
    with urllib.request.urlopen(request, timeout=PATIENCE_S) as answer:
        body: dict[str, Any] = json.load(answer)
        return body


def _wait_for_answer(url: str, head: subprocess.Popen[bytes]) -> None:
    last_s = time.monotonic() + PATIENCE_S
    while True:
        try:
            urllib.request.urlopen(url, timeout=2).close()
            return
        except urllib.error.URLError, OSError:
            if head.poll() is not None:
                raise HeadEnded from None
            assert time.monotonic() < last_s, "the head did not come up"
            time.sleep(0.2)
