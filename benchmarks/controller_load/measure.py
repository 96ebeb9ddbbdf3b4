"""Fifty clients submit and poll runs on PostgreSQL, and halfway through the leader's host is cut off.

PostgreSQL (with its default settings), two controllers and the clients each have a host of the testbed. The leader
keeps running, and keeps its access to the state folder. Calls that overlap the outage are reported separately.
"""

from __future__ import annotations

import json
import shutil
import sys
import time
from collections import Counter
from pathlib import Path
from subprocess import Popen

import numpy as np

from benchmarks.controller_load.confinement import measure_confinement
from benchmarks.controller_load.controller_program import PORT
from benchmarks.controller_load.memory import measure_memory
from benchmarks.harness import Report
from benchmarks.testbed.namespace_hosts import Host, Hosts, find_missing_requirement
from tests.support.postgresql import find_programs

CLIENTS = 50
PATIENCE_S = 1800.0
AS_NOBODY = ("setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups")
ROOT = Path(__file__).parents[2]


def measure(quick: bool, part: str = "") -> Report:
    """Run the benchmark with 10,000 runs, or 1,500 if `quick`. The part "memory" has 100 real runs, or 10."""
    if part == "memory":
        return measure_memory(*((5, 5) if quick else (90, 10)))
    if part == "ui":
        from benchmarks.controller_load.web_ui import measure_web_ui

        return measure_web_ui(*((1000, 1) if quick else (10_000, 3)))
    if part == "ray_jobs":
        from benchmarks.controller_load.ray_jobs import measure_ray_jobs

        return measure_ray_jobs(*((1, 100) if quick else (5, 1000)))
    if part == "confinement":
        return measure_confinement(2 if quick else 9)
    if part:
        sys.exit(f"unknown part {part!r}; the parts are memory, ui, ray_jobs and confinement")
    return measure_load(CLIENTS, 1500 if quick else 10_000)


def measure_load(clients: int, runs: int) -> Report:
    if missing := find_missing_requirement():
        sys.exit(missing)
    if (programs := find_programs()) is None:
        sys.exit("This benchmark needs PostgreSQL: apt-get install postgresql")
    with Hosts(4) as hosts:
        database, leader, standby, laptop = hosts
        folder, url = hosts.folder, _start_database(database, hosts.folder, programs)
        for host, awaited in ((leader, "listening"), (standby, "takes over")):
            _await_line(
                _start(host, folder, "controller_program", url, host.address), folder / f"{host.name}.log", awaited
            )
        address = f"ipv4:{leader.address}:{PORT},{standby.address}:{PORT}"
        users = _start(laptop, folder, "client_program", url, address, str(clients), str(runs))
        _await_line(users, log := folder / f"{laptop.name}.log", "began")
        time.sleep(runs / clients / 2)
        leader.partition()
        cut_s = time.time()
        ready_s = float(_await_line(users, folder / f"{standby.name}.log", "listening").split()[0])
        if users.wait(PATIENCE_S):
            raise RuntimeError(log.read_text())
        done = set((folder / "done").read_text().split())
        starts = Counter(line.split()[0] for line in set((folder / "starts").read_text().splitlines()))
        results = json.loads((folder / "clients.json").read_text())

    submitted = {f"user{user}-{number}" for user in range(clients) for number in range(runs // clients)}
    report = Report("controller_load", {"clients": clients, "runs": runs, "engines": "simulated"})
    outage_s = 0.0
    for kind, calls in results["calls"].items():
        began_s, took_s = np.array(calls).T
        interrupted = (began_s < ready_s) & (began_s + took_s > cut_s)
        outage_s = max([outage_s, *(began_s + took_s - cut_s)[interrupted].tolist()])
        p50_s, p99_s, max_s = np.percentile(took_s[~interrupted], [50, 99, 100]).tolist()
        report.rows.append({"call": kind, "count": len(calls), "p50_s": p50_s, "p99_s": p99_s, "max_s": max_s})
    report.rows += [{"refused": kind, "took_s": took_s} for kind, took_s in results["refusals"].items()]
    report.rows.append(
        {
            "queued_at_end": results["queued"],
            "takeover_s": ready_s - cut_s,
            "client_outage_s": outage_s,
            "runs lost": len(submitted - (done & starts.keys())),
            "runs started twice": sum(count > 1 for count in starts.values()),
        }
    )
    return report


def _start_database(host: Host, folder: Path, programs: Path) -> str:
    """Start PostgreSQL and return its URL."""
    data, log = folder / "postgresql", folder / "postgresql.log"
    folder.chmod(0o755)
    data.mkdir()
    shutil.chown(data, "nobody")
    setup: list[str | Path] = [
        *AS_NOBODY,
        programs / "initdb",
        "-D",
        data,
        "-U",
        "test",
        "-A",
        "trust",
        "-E",
        "UTF8",
        "--locale=C",
        "-N",
    ]
    if host.start(setup, log=log, cwd=data).wait():
        raise RuntimeError(log.read_text())
    (data / "pg_hba.conf").write_text("host all all samenet trust\n")
    server = host.start(
        [*AS_NOBODY, programs / "postgres", "-D", data, "-h", host.address, "-k", data], log=log, cwd=data
    )
    _await_line(server, log, "ready to accept connections")
    return f"postgresql+psycopg://test@{host.address}/postgres"


def _start(host: Host, folder: Path, program: str, *arguments: str) -> Popen[bytes]:
    command = [sys.executable, "-m", f"benchmarks.controller_load.{program}", str(folder), *arguments]
    return host.start(command, log=folder / f"{host.name}.log", cwd=ROOT)


def _await_line(process: Popen[bytes], log: Path, text: str) -> str:
    """Return the log's first line with this text. Raises RuntimeError if the process ends first."""
    last_s = time.monotonic() + PATIENCE_S
    while not (lines := [line for line in log.read_text().splitlines() if text in line]):
        if process.poll() is not None or time.monotonic() > last_s:
            raise RuntimeError(f"{text!r} did not appear in {log.name}:\n{log.read_text()}")
        time.sleep(0.1)
    return lines[0]
