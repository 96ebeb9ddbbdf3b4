"""Time from the command to the first round, and to the end of a ten-round run, against Ray Train's TorchTrainer.

Both train the same small CNN on random images with two single-core workers, and start their own Ray. Ripieno is
`ripieno run` with all defaults: preflight checks, a journal, a final test, and a new MLflow database with the exported
model. One row omits MLflow, like Ray Train, which saves a checkpoint. Each run has its own process and folder, in
shuffled order.

On a warm cluster, `ripieno submit` and TorchTrainer are each timed after one warm-up run.

- first round, s: from process start to the first weight update.
- whole, s: from process start to exit.
"""

from __future__ import annotations

import random
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.goodput.ray_train_environment import REQUIREMENTS, ensure_ray_train_python
from benchmarks.harness import Report, describe_range
from benchmarks.start_up import backlog, code_copy, fixed_cost, model_and_data
from benchmarks.start_up.launch import SystemFailed, Timing, time_ray_train, time_run, time_submit
from benchmarks.start_up.running_cluster import start_cluster

REPETITIONS, QUICK = 5, 3


class System(NamedTuple):
    name: str
    tracked: bool


OURS, UNTRACKED, PEER = System("ripieno", True), System("ripieno", False), System("Ray Train", False)
SUBMITTED, PEER_THERE = System("ripieno submit, warm cluster", False), System("Ray Train, warm cluster", False)


def measure(*, quick: bool, part: str = "") -> Report:
    """Run "alone", "cluster", both (""), "code", "backlog" or "cpu"."""
    if part == "backlog":
        return backlog.measure(quick=quick)
    if part == "cpu":
        return fixed_cost.measure(quick=quick)
    if part == "code":
        return code_copy.measure(quick=quick)
    repetitions = QUICK if quick else REPETITIONS
    settings: dict[str, Any] = {"quick": quick, "repetitions": repetitions, "workers": model_and_data.WORKERS}
    report = Report("start_up", {**settings, "rounds": model_and_data.ROUNDS, "peer": " ".join(REQUIREMENTS)})
    if part != "cluster":
        ensure_ray_train_python()
        alone: dict[System, Callable[[Path], Timing]] = {
            OURS: partial(time_run, tracked=True),
            UNTRACKED: partial(time_run, tracked=False),
            PEER: time_ray_train,
        }
        _measure_systems(report, alone, repetitions)
    if part != "alone":
        with start_cluster() as cluster:
            systems = {
                SUBMITTED: partial(time_submit, cluster=cluster),
                PEER_THERE: partial(time_ray_train, cluster=cluster),
            }
            _measure_systems(report, systems, 1)
            del report.rows[-2:]
            _measure_systems(report, systems, repetitions)
    return report


def _measure_systems(report: Report, systems: Mapping[System, Callable[[Path], Timing]], repetitions: int) -> None:
    """Measure each system and add its row."""
    order = [system for system in systems for _ in range(repetitions)]
    random.Random(0).shuffle(order)
    timings: dict[System, list[Timing]] = {system: [] for system in systems}
    failed: dict[System, str] = {}
    for system in order:
        with tempfile.TemporaryDirectory(prefix="start-up-", ignore_cleanup_errors=True) as folder:
            try:
                one = systems[system](Path(folder))
            except SystemFailed as error:
                failed[system] = str(error)
                continue
        timings[system].append(one)
        print(f"{time.strftime('%H:%M:%S')} {system.name}: {one}", file=sys.stderr, flush=True)
    report.rows += [_row(system, timings[system], failed.get(system, "-")) for system in timings]


def _row(system: System, timings: Sequence[Timing], failed: str) -> dict[str, Any]:
    firsts, wholes = [one.first_s for one in timings], [one.whole_s for one in timings]
    return {
        "system": system.name,
        "MLflow": "yes" if system.tracked else "no",
        **describe_range("first round, s", firsts),
        **describe_range("whole, s", wholes),
        "runs": len(timings),
        "failed": failed,
    }
