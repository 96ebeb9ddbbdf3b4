"""The CPU time of all processes of a run that trains almost nothing, with default settings.

Each run has a new project folder, and thus a new MLflow database. The baseline is a process that imports PyTorch and
creates an optimizer, which is the fixed cost of a plain loop.
"""

from __future__ import annotations

import os
import random
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import yaml

from benchmarks.harness import Report, describe_range
from benchmarks.start_up.launch import ROOT, WITHIN_S, SystemFailed
from ripieno.orchestrator.cli import templates

SPACE = {"model.width": {"choice": [16, 64, 256]}, "optimizer.lr": {"log": [0.01, 1.0]}}
SECTIONS: Mapping[str, Mapping[str, Any]] = {
    "search": {"workers": 2, "trials": 9, "epochs": 3, "batch_size": 512, "space": SPACE},
    "federate": {"workers": 2, "clients": 4, "rounds": 2},
}
PLAIN = "plain loop"
COMMANDS: Mapping[str, Sequence[str]] = {
    PLAIN: ("-c", "import torch; torch.optim.SGD([torch.ones(1)])"),
    "ripieno run": ("-m", "ripieno", "run", "spec.yaml"),
    "ripieno.run()": ("-c", "import ripieno, task; ripieno.run('spec.yaml')"),
    "ripieno submit --local": ("-m", "ripieno", "submit", "--local", "spec.yaml"),
}
CASES = ((PLAIN, "-"), ("ripieno run", "search"), *((name, "federate") for name in COMMANDS if name != PLAIN))
PLAIN_REPETITIONS = 3  # for each one of the others, since every ratio depends on it


def measure(*, quick: bool) -> Report:
    repetitions = 1 if quick else 3
    order = [*CASES, *[CASES[0]] * (PLAIN_REPETITIONS - 1)] * repetitions
    random.Random(0).shuffle(order)
    times_s: dict[tuple[str, str], list[float]] = {case: [] for case in CASES}
    for name, verb in order:
        with TemporaryDirectory(prefix="fixed-cost-", ignore_cleanup_errors=True) as folder:
            times_s[name, verb].append(_measure_command(Path(folder), COMMANDS[name], verb))
    report = Report("start_up", {"quick": quick, "repetitions": repetitions})
    for (name, verb), measured_s in times_s.items():
        ratio = median(measured_s) / median(times_s[CASES[0]])
        report.rows.append({"command": name, "verb": verb, **describe_range("CPU, s", measured_s), "over plain": ratio})
    return report


def _measure_command(folder: Path, words: Sequence[str], verb: str) -> float:
    shutil.copy(Path(templates.__file__).with_name("digits.py"), folder / "task.py")
    (folder / "spec.yaml").write_text(yaml.safe_dump({"task": "task:MyTask", verb: SECTIONS.get(verb)}))
    inherited = {name: value for name, value in os.environ.items() if name != "RAY_ADDRESS"}
    variables = {**inherited, "PYTHONPATH": str(ROOT), "XDG_STATE_HOME": str(folder)}
    command = [sys.executable, "-m", "benchmarks.shared_work.cpu_time", "cpu.txt", sys.executable, *words]
    ended = subprocess.run(command, cwd=folder, env=variables, capture_output=True, timeout=WITHIN_S, check=False)
    if ended.returncode:
        raise SystemFailed(ended.stderr[-500:].decode(errors="replace"))
    return float((folder / "cpu.txt").read_text())
