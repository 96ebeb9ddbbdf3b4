"""Ray jobs in the queue: the time to a job's first line, beside plain Ray, and the memory of jobs that wait.

Both systems listen on loopback only, and take turns. Plain Ray starts a head with the job's one CPU, and then gets the
job. The controller is already running, and its job is tracked in MLflow. Each has had one job before the measured ones.
"""

from __future__ import annotations

import logging
import os
import secrets
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil
from ray.job_submission import JobSubmissionClient

from benchmarks.harness import Report, describe_range
from benchmarks.process_memory import read_anonymous_bytes
from ripieno import Client
from ripieno.cluster.subprocess_supervision import SupervisedCommand
from tests.support.ports import free_port

RAY = str(Path(sys.executable).with_name("ray"))
PLAIN, QUEUED = "ray start, then ray job submit", "ray job submit to the controller"
FIRST_LINE = "first line"
SETTLE_S = 10.0


def measure_ray_jobs(repetitions: int, waiting: int) -> Report:
    report = Report("controller_load", {"repetitions": repetitions, "waiting": waiting, "engines": "real"})
    with TemporaryDirectory(dir="/tmp") as name:
        folder = Path(name)
        (folder / "ray_bootstrap_config.yaml").write_text("provider: {}")  # or Ray asks the clouds where it runs
        (folder / "project").mkdir()
        (folder / "project/job.py").write_text(f"print({FIRST_LINE!r})")
        environment = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
        environment |= {"HOME": name, "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0", "RAY_AUTH_MODE": "token"}
        environment["PATH"] = f"{Path(RAY).parent}{os.pathsep}{environment['PATH']}"
        environment |= {"RAY_AUTH_TOKEN": secrets.token_hex(32), "MLFLOW_DISABLE_TELEMETRY": "true"}
        with _start_controller(folder, environment) as (controller, url):
            token = Client(folder / "runs").admit("ann").token
            times_s: dict[str, list[float]] = {PLAIN: [], QUEUED: []}
            for _ in range(1 + repetitions):
                times_s[PLAIN].append(_time_plain_ray(folder, environment))
                times_s[QUEUED].append(_time_submission(folder, url, environment | {"RAY_AUTH_TOKEN": token}))
            for system, (_, *measured_s) in times_s.items():
                report.rows.append({"system": system, **describe_range("first line, s", measured_s)})
            report.rows.append(_measure_waiting(folder, controller, url, token, waiting))
    return report


@contextmanager
def _start_controller(folder: Path, environment: Mapping[str, str]) -> Iterator[tuple[psutil.Process, str]]:
    """Yield a process whose descendants are the controller, its Ray and its runs, and the URL for jobs."""
    address = f"127.0.0.1:{free_port()}"
    words = [sys.executable, "-m", "ripieno", "controller", "--local", "--ray-jobs", address]
    with SupervisedCommand(words, env=environment, cwd=folder) as controller:
        while not (folder / "runs/controller/access.json").exists():
            if ended := controller.wait(0.2):
                raise RuntimeError(ended.tail)
        yield psutil.Process(controller.pid), f"http://{address}"


def _time_plain_ray(folder: Path, environment: Mapping[str, str]) -> float:
    port, session = free_port(), folder / secrets.token_hex(2)
    options = [f"--port={free_port()}", f"--dashboard-port={port}", f"--ray-client-server-port={free_port()}"]
    options += ["--head", "--block", "--num-cpus=1", f"--temp-dir={session}", "--disable-usage-stats"]
    began_s = time.monotonic()
    with SupervisedCommand(
        [RAY, "start", *options, "--min-worker-port=0", "--max-worker-port=0"], env=environment
    ) as head:
        while not (session / "ray_current_cluster").exists():  # `ray start` without --block would return now
            if ended := head.wait(0.05):
                raise RuntimeError(ended.tail)
        return time.monotonic() - began_s + _time_submission(folder, f"http://127.0.0.1:{port}", environment)


def _time_submission(folder: Path, url: str, environment: Mapping[str, str]) -> float:
    """Return the time until `ray job submit` prints the job's first line. Wait for the job's end too."""
    words = [RAY, "job", "submit", f"--address={url}", f"--working-dir={folder / 'project'}", "--", "python", "job.py"]
    began_s = time.monotonic()
    unbuffered = {**environment, "PYTHONUNBUFFERED": "1"}
    with subprocess.Popen(
        words, env=unbuffered, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    ) as client:
        (took_s,) = [time.monotonic() - began_s for line in client.stdout or () if line.strip() == FIRST_LINE]
    return took_s


def _measure_waiting(folder: Path, controller: psutil.Process, url: str, token: str, count: int) -> dict[str, float]:
    """Let one job take all CPUs, and queue further ones behind it."""
    logging.getLogger("ray.dashboard.modules.dashboard_sdk").setLevel(logging.WARNING)  # a line for each job
    jobs = JobSubmissionClient(url, headers={"Authorization": f"Bearer {token}"})
    first = jobs.submit_job(entrypoint="sleep 9000", metadata={"cpus": str(len(os.sched_getaffinity(0)))})
    while jobs.get_job_status(first) == "PENDING":
        time.sleep(0.5)
    processes_before, bytes_before = _sample(controller)
    for _ in range(count):
        jobs.submit_job(entrypoint="python job.py", runtime_env={"working_dir": str(folder / "project")})
    processes, used_bytes = _sample(controller)
    return {
        "waiting jobs": sum(job.status == "PENDING" for job in jobs.list_jobs()),
        "new processes": len(processes - processes_before),
        "added, MB": (used_bytes - bytes_before) / 1e6,
    }


def _sample(controller: psutil.Process) -> tuple[set[int], int]:
    """Return the lasting processes and their memory. Ray's watchdog of a job starts a `sleep` each second."""
    time.sleep(SETTLE_S)
    found = set()
    for process in controller.children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            if process.name() != "sleep":
                found.add(process.pid)
    return found, sum(map(read_anonymous_bytes, found))
