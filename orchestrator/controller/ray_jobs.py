"""Engines as Ray jobs, so that they are spread over the cluster's nodes."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path

from ripieno.cluster.child_process_entry_points import make_python_command
from ripieno.cluster.forkserver import ForkServer
from ripieno.cluster.launchers import RayJobs
from ripieno.orchestrator.controller.engine_processes import LocalEngines, Process, get_log_path
from ripieno.orchestrator.controller.run_queue import Entry

MEMORY_BYTES = 1 << 30
"""Memory reserved per engine, which makes Ray spread them."""

RAY_JOB_PID = 1
"""Placeholder pid. The job is identified by the run's name and start time."""


class RayJobEngines(LocalEngines):
    """Engines submitted through the Ray Jobs API. All nodes must share the state folder and reach the controller.

    The journal lock shows whether a run is alive. Ray is asked only before the engine takes it, and to stop the engine.
    """

    def __init__(
        self, folder: Path, jobs: RayJobs, parts: Collection[str], ray: Callable[[], Mapping[str, str]]
    ) -> None:
        super().__init__(folder, ForkServer.new(), parts, ray)
        self._jobs = jobs

    def start(self, entry: Entry) -> Process:
        """Submit the engine. Idempotent until the entry changes."""
        words, environment = self._build_command(entry)
        command, log = (
            shlex.join(make_python_command("ripieno", *words)),
            shlex.quote(str(get_log_path(self._folder, entry.run))),
        )
        script = f"cd {shlex.quote(entry.cwd)} && exec {command} >>{log} 2>&1"
        self._jobs.submit(_make_job_id(entry.run, entry.since_s), script, environment, MEMORY_BYTES)
        return Process(RAY_JOB_PID, entry.since_s)

    def alive(self, entry: Entry) -> bool:
        if super().alive(entry):
            return True
        try:
            return self._jobs.is_job_active(_make_job_id(entry.run, entry.born_s))
        except OSError:
            return True  # unknown, so assume that it is

    def stop(self, entry: Entry) -> None:
        with suppress(OSError):
            self._jobs.stop(_make_job_id(entry.run, entry.born_s))

    def kill(self, entry: Entry) -> None:
        """Repeat the request to stop, which may have been lost. Ray sends SIGKILL after its own grace period."""
        self.stop(entry)


def _make_job_id(run: str, created_s: float) -> str:
    return f"{run}-{created_s:.3f}"
