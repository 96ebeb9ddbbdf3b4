"""The memory and CPU time that running runs take on the controller's host.

As in the Helm chart, that host has a Ray node without CPUs. Ray's head, the workers and an MLflow server are on another
host. The commands sleep, and each Task run takes a step every five seconds. Some runs have an `environment`.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import psutil

from benchmarks.harness import Report
from benchmarks.process_memory import measure_mapped_bytes, read_anonymous_bytes
from benchmarks.testbed.namespace_hosts import Host, Hosts, find_missing_requirement
from benchmarks.testbed.ray_cluster import RayCluster

RUNS = 100
MIB = 1 << 20
RAY_MIB = 500  # allowed for Ray's object store and spill workers, and its agents, which the testbed does not start
DATA_BYTES = 5 << 20  # in the project's folder, which each run sends to its workers
BATCH = 15  # runs that start together, since their workers and MLflow share this machine's cores
PATIENCE_S, SETTLE_S, SAMPLE_S = 1200.0, 12.0, 10.0


def measure_memory(commands: int, tasks: int) -> Report:
    """Start one run of each kind, and measure what the other commands and then the other Task runs add."""
    if missing := find_missing_requirement():
        sys.exit(missing)
    report = Report("controller_load", {"commands": commands, "tasks": tasks, "engines": "real"})
    with Hosts(2) as hosts:
        project = _start_services(hosts, commands + 3 * tasks)
        _add_runs(hosts[1], project, "command", range(1))
        _add_runs(hosts[1], project, "Task", range(1))
        first = before = _sample(hosts[1])
        for kind, count in (("command", commands), ("Task", tasks)):
            for start in range(1, count, BATCH):
                _add_runs(hosts[1], project, kind, range(start, min(start + BATCH, count)))
            after = _sample(hosts[1])
            added = {name: (after[name] - before[name]) / (count - 1) for name in after if name != "libraries_mib"}
            libraries_mib = max(first["libraries_mib"], after["libraries_mib"])
            total_gib = (RAY_MIB + libraries_mib + first["data_mib"] + (RUNS - 2) * added["data_mib"]) / 1024
            report.rows.append({"runs": f"each further {kind} run", **added, f"GiB for {RUNS}": total_gib})
            before = after
    report.rows.append({"runs": f"the host with {commands} command and {tasks} Task runs", **before})
    return report


def _start_services(hosts: Hosts, cpus: int) -> Path:
    """Start Ray, MLflow and the controller, and return the project's folder."""
    (cluster, host), folder = hosts, hosts.folder
    cluster.environment["RAY_worker_niceness"] = "0"  # or the engines, which share its cores, starve the workers
    RayCluster(hosts, [cpus, 0])
    (project := folder / "project").mkdir()
    (project / "data.bin").write_bytes(os.urandom(DATA_BYTES))
    shutil.copy(Path(__file__).with_name("idle_runs.py"), project)
    server = ["mlflow", "server", f"--host={cluster.address}", "--workers=1", "--allowed-hosts=*"]
    log, no_jobs = folder / "mlflow.log", {"MLFLOW_SERVER_ENABLE_JOB_EXECUTION": "false"}
    cluster.start([*server, "--backend-store-uri=sqlite:///mlflow.db"], log=log, cwd=folder, environment=no_jobs)
    controller = ["ripieno", "controller", f"--state={folder / 'runs'}", f"--tracking=http://{cluster.address}:5000"]
    host.start(controller, log=folder / "controller.log", cwd=project)
    _wait(lambda: "startup complete" in log.read_text() and (folder / "runs/controller/access.json").exists(), folder)
    return project


def _add_runs(host: Host, project: Path, kind: str, numbers: range) -> None:
    """Submit runs, and wait until each is working and has its MLflow run."""
    names, folder = [f"{kind}-{number}" for number in numbers], project.parent
    if host.start([sys.executable, "idle_runs.py", *names], log=folder / "submit.log", cwd=project).wait():
        raise RuntimeError((folder / "submit.log").read_text())
    _wait(lambda: all((folder / "runs" / name / "mlflow.json").exists() for name in names), folder)


def _wait(condition: Callable[[], bool], folder: Path) -> None:
    last_s = time.monotonic() + PATIENCE_S
    while not condition():
        if time.monotonic() > last_s:
            raise TimeoutError("\n".join(log.read_text()[-2000:] for log in folder.glob("*.log")))
        time.sleep(0.5)


def _sample(host: Host) -> dict[str, float]:
    """Return the totals of the host's processes, without what RAY_MIB allows for. All runs share the libraries."""
    time.sleep(SETTLE_S)
    processes, totals = host.list_processes(), Counter[str](spill_workers_mib=0)
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.cpu_percent()  # starts the interval
    time.sleep(SAMPLE_S)
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            if re.match(r"ray::\w*(spill|restore)", " ".join(process.cmdline()), re.IGNORECASE):
                totals.update({"spill_workers_mib": read_anonymous_bytes(process.pid) / MIB})
                continue
            totals.update({"data_mib": read_anonymous_bytes(process.pid) / MIB, "cpu_percent": process.cpu_percent()})
            totals.update({"threads": process.num_threads(), "files": process.num_fds()})
    shared_bytes = measure_mapped_bytes(processes, lambda line: "/dev/shm/" in line and "/plasma" not in line)
    library_bytes = measure_mapped_bytes(processes, lambda line: "/dev/shm/" not in line and "/plasma" not in line)
    totals.update({"data_mib": shared_bytes / MIB, "libraries_mib": library_bytes / MIB})
    return dict(totals)
