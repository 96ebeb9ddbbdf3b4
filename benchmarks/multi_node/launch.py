"""Launching of each system on the testbed, and cleanup of the hosts afterward."""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

import psutil

from benchmarks.baseline_environments import ensure_environment
from benchmarks.multi_node.model_and_data import BATCH_SIZE, LEARNING_RATE
from benchmarks.multi_node.task import SAMPLES
from benchmarks.multi_node.training_monitor import Training, slow_down
from benchmarks.testbed import Hosts, RayCluster
from benchmarks.testbed.namespace_hosts import INTERFACE
from benchmarks.testbed.ray_cluster import ROOT

DDP, OVERLAPPED, TORCHFT, ALONE = "DDP", "DDP, overlapped", "torchft", "no exchange"
TORCHFT_REQUIREMENTS = (
    *("torchft==0.2.0", "torch==2.13.0", "numpy"),
    *("opentelemetry-sdk==1.39.*", "opentelemetry-exporter-otlp-proto-http==1.39.*"),  # it fails to import with 1.46
)

VARIANT_LOOP = "benchmarks.multi_node.variant_loop"

WORKER_CPUS = 4
"""Ray CPUs shared by a host's workers. A host has one more, which fits the aggregator but no extra worker."""


@dataclass(frozen=True, slots=True)
class Job:
    """The model and number of hosts. Ripieno stops after `gradients` gradients; the baselines run until killed.

    With a `variant`, the script and the baseline are both `variant_loop`.
    """

    hosts: int = 4
    workers_per_host: int = 1
    parameters: int = 10_000_000
    compute_s: float = 0.5
    gradients: int = SAMPLES // BATCH_SIZE
    variant: str = ""

    @property
    def workers(self) -> int:
        return self.hosts * self.workers_per_host


class Cluster:
    """Host 0 has Ray's head and the engine, and no CPUs, as under deploy/. Workers are on the hosts from 1 on."""

    def __init__(self, hosts: Hosts) -> None:
        self.hosts = hosts
        self._ray = RayCluster(hosts, [0])

    def start_nodes(self, count: int) -> None:
        """Start a Ray node on each of the first `count` worker hosts that has none."""
        empty = [host for host in list(self.hosts)[1 : count + 1] if not host.list_processes()]
        self._ray.start_nodes(dict.fromkeys(empty, WORKER_CPUS + 1))

    @contextmanager
    def run_ripieno(self, job: Job, overrides: Sequence[str] = (), *, own_loop: bool = False) -> Iterator[Training]:
        """Train with Ripieno. `overrides` are as for `--set`."""
        with self._prepare(job) as folder:
            spec = folder / "spec.json"
            contents = make_script_spec(job) if own_loop else make_spec(job)
            steps = folder / "steps"
            if job.variant:  # rank 0 logs its steps at once, as DDP's does, so that their bytes are counted alike
                contents["command"]["args"] = ["python", "-m", VARIANT_LOOP, self._describe(job, "", folder)]
                steps = folder / "reported steps"
            spec.write_text(json.dumps(contents | {"state": str(folder)}))
            program = [sys.executable, "-m", "benchmarks.multi_node.engine_program"]
            command = [*program, str(spec), str(steps), *overrides]
            yield Training(self.hosts, folder, self.hosts[0].start(command, log=folder / "log", cwd=ROOT))

    @contextmanager
    def run_peer(self, job: Job, system: str) -> Iterator[Training]:
        """Train by DDP, OVERLAPPED, TORCHFT or ALONE. Neighboring ranks share a host, which is best for a ring.

        Raises:
            CalledProcessError: torchft could not be installed.
        """
        python = (
            ensure_environment("torchft", *TORCHFT_REQUIREMENTS) / "python" if system == TORCHFT else sys.executable
        )
        with self._prepare(job) as folder:
            program = VARIANT_LOOP if job.variant else "benchmarks.multi_node.baselines"
            ranks = [
                self.hosts[1 + rank // job.workers_per_host].start(
                    [python, "-m", program, self._describe(job, system, folder), str(rank)],
                    log=folder / "log",
                    cwd=ROOT,
                    environment={"GLOO_SOCKET_IFNAME": INTERFACE, "OMP_NUM_THREADS": "1"},
                )
                for rank in range(job.workers)
            ]
            yield Training(self.hosts, folder, ranks[0])

    def _describe(self, job: Job, system: str, folder: Path) -> str:
        settings = {"system": system, "ranks": job.workers, "first": self.hosts[1].address, "variant": job.variant}
        settings |= {"parameters": job.parameters, "compute_s": job.compute_s, "steps": str(folder / "steps")}
        return json.dumps(settings)

    @contextmanager
    def _prepare(self, job: Job) -> Iterator[Path]:
        """Yield a new folder. Afterwards only Ray's nodes are left on the hosts."""
        self.start_nodes(job.hosts)
        daemons = {process for host in self.hosts for process in host.list_processes()}
        folder = Path(mkdtemp(dir=self.hosts.folder))
        (folder / "steps").touch()
        try:
            yield folder
        finally:
            for host in self.hosts:
                while started := set(host.list_processes()) - daemons:
                    for process in started:
                        with suppress(psutil.NoSuchProcess):
                            process.kill()
                host.thaw()
                slow_down(host, 1.0)
                for stale in host.locate("/dev/shm").glob("ripieno*"):
                    shutil.rmtree(stale, ignore_errors=True)
            shutil.rmtree(folder)


def make_spec(job: Job) -> dict[str, Any]:
    """Return Ripieno's spec for a job, with defaults for all other options."""
    return {
        "task": "benchmarks.multi_node.task:Sleeping",
        "train": {
            "workers": job.workers,
            "batch_size": BATCH_SIZE,
            "optimizer": {"name": "adamw", "lr": LEARNING_RATE},
            "model": {"parameters": job.parameters, "compute_s": job.compute_s},
            "epochs": job.gradients * BATCH_SIZE / SAMPLES,
        },
        "resources": {"per_worker": {"cpu": WORKER_CPUS / job.workers_per_host}},
        "threads": 1,
        "tracking": {"enabled": False},
    }


def make_script_spec(job: Job) -> dict[str, Any]:
    """Return the spec that runs the same job as a script with its own loop."""
    arguments = ["python", "-m", "benchmarks.multi_node.own_loop", str(job.parameters), str(job.compute_s)]
    shared = {key: value for key, value in make_spec(job).items() if key not in ("task", "train")}
    return shared | {"command": {"args": arguments, "workers": job.workers}}
