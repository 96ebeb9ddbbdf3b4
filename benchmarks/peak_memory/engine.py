"""The engine's peak memory, with its shared memory, as the trials, clients, sources or steps grow tenfold."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import psutil

from benchmarks.harness import Report
from benchmarks.peak_memory import engine_tasks
from ripieno.orchestrator.engine.storage.run_folder import SHARED_ROOT_VARIABLE, SHM_ROOT

INTERVAL_S = 0.1
WORKERS = 2
UNITS = {"MB": 1e6, "GB": 1e9}
ADAMW = {"name": "adamw", "lr": 1e-4}
SEARCH = {"space": {"optimizer.lr": {"log": [1e-5, 1e-3]}}, "optimizer": ADAMW, "epochs": 3}
VERBS: Mapping[str, tuple[str, int, Callable[[int], dict[str, Any]]]] = {
    "train": ("epochs", 5, lambda count: {"epochs": count, "batch_size": 100, "optimizer": ADAMW}),
    "search": ("trials", 8, lambda count: {**SEARCH, "trials": count, "batch_size": 200}),
    "merge": ("sources", 4, lambda count: {"parents": {"count": count, "batch_size": 200}}),
    "federate": ("clients", 20, lambda count: {"clients": count, "rounds": 1, "aggregation": "fedavg"}),
}
"""By verb: what is counted, its usual count, and the section for a count."""

FEW_SERVER_STEPS = {"learned_step": {"steps": 1, "training_steps": 1}}
DISTILBERT_RUNS: Mapping[str, tuple[str, dict[str, Any]]] = {
    "search of 24 trials": ("FewLines", {"search": {**SEARCH, "trials": 24}}),
    "merge of its 8 best": ("FewLines", {"merge": {"sources": ["search:search/top:8"]}}),
    "federation of 50 clients": ("Lines", {"federate": {"clients": 50, "rounds": 1, "aggregation": FEW_SERVER_STEPS}}),
}


def measure_engine() -> Report:
    """Return a row for each verb, with an MLP."""
    report = Report("peak_memory", {"model, MB": engine_tasks.MLP_BYTES / 1e6, "workers": WORKERS})
    for verb, (counted, usual, describe) in VERBS.items():
        peaks = []
        for count in (usual, 10 * usual):
            with TemporaryDirectory() as folder:
                peaks.append(_measure_run(Path(folder), "Mlp", {verb: describe(count)}))
        (few, few_shared, estimate), (many, many_shared, _) = peaks
        report.rows.append(
            {
                "verb": verb,
                "usual count": f"{usual} {counted}",
                "copies": few / engine_tasks.MLP_BYTES,
                "of those shared": few_shared / engine_tasks.MLP_BYTES,
                "copies at ten times": many / engine_tasks.MLP_BYTES,
                "shared at ten times": many_shared / engine_tasks.MLP_BYTES,
                "growth": many / few,
                "estimated copies": estimate / engine_tasks.MLP_BYTES,
                "error of the estimate, %": 100 * abs(estimate / few_shared - 1),
            }
        )
    return report


def measure_distilbert() -> Report:
    """Return a row for each run with DistilBERT. Needs the Hub and 30 GB of disk."""
    report = Report("peak_memory", {"model": engine_tasks.DISTILBERT, "workers": WORKERS})
    with TemporaryDirectory() as folder:
        for run, (task, sections) in DISTILBERT_RUNS.items():
            total, shared, estimate = _measure_run(Path(folder), task, sections)
            report.rows.append(
                {
                    "run": run,
                    "engine, GiB": total / 2**30,
                    "of that shared": shared / 2**30,
                    "estimate, GiB": estimate / 2**30,
                    "error of the estimate, %": 100 * abs(estimate / shared - 1),
                }
            )
    return report


def _measure_run(project: Path, task: str, sections: Mapping[str, dict[str, Any]]) -> tuple[int, int, float]:
    """Return the peak of the engine's anonymous and shared memory together, that of the latter, and its estimate."""
    ((verb, section),) = sections.items()
    spec = {"task": f"engine_tasks:{task}", verb: {"workers": WORKERS, **section}, "tracking": {"enabled": False}}
    (project / "spec.json").write_text(json.dumps(spec))
    shutil.copy(engine_tasks.__file__, project)
    command = [sys.executable, "-m", "ripieno", "run", "spec.json", "--name", verb]
    estimate_bytes = _read_estimate_bytes(subprocess.check_output([*command, "--check", "--json"], cwd=project))
    peak_bytes = peak_shared_bytes = 0
    with (
        TemporaryDirectory(dir=SHM_ROOT) as shared,
        subprocess.Popen(command, cwd=project, env=os.environ | {SHARED_ROOT_VARIABLE: shared}, stdout=2) as engine,
    ):
        while engine.poll() is None:
            shared_bytes = _measure_shared_bytes(shared)
            found = re.search(r"RssAnon:\s+(\d+)", Path(f"/proc/{engine.pid}/status").read_text())
            peak_bytes = max(peak_bytes, shared_bytes + (1024 * int(found[1]) if found else 0))
            peak_shared_bytes = max(peak_shared_bytes, shared_bytes)
            time.sleep(INTERVAL_S)
    if engine.returncode:
        raise subprocess.CalledProcessError(engine.returncode, command)
    return peak_bytes, peak_shared_bytes, estimate_bytes


def _read_estimate_bytes(output: bytes) -> float:
    text = dict(json.loads(output.splitlines()[-1])["rows"])["engine memory"]
    return max(float(amount) * UNITS[unit] for amount, unit in re.findall(r"([\d.]+) (MB|GB)", text))


def _measure_shared_bytes(folder: str) -> int:
    """Count each file once, also a deleted one that an engine or a worker still has open."""
    files = [f"{parent}/{name}" for parent, _, names in os.walk(folder) for name in names]
    for process in psutil.process_iter(["name", "ppid"]):
        if process.info["name"].startswith(("worker-", "aggregator-")) or process.info["ppid"] == os.getpid():
            with suppress(OSError):
                links = Path(f"/proc/{process.pid}/fd").iterdir()
                files += [str(link) for link in links if str(link.readlink()).startswith(folder)]
    blocks = {}
    for file in files:
        with suppress(OSError):
            status = Path(file).stat()
            blocks[status.st_ino] = status.st_blocks
    return 512 * sum(blocks.values())
