"""Goodput and time to a target loss under failures: Ripieno against Ray Train restarting from its last checkpoint.

Both train the same CNN on Fashion-MNIST with two single-core workers, batch size 64 and plain SGD. The clock starts at
the first gradient, which excludes the initial start-up (shown as `start, s`). A worker process gets SIGKILL at the same
seeded times in both systems, and both restart it themselves.

- goodput: useful time / elapsed time. Useful time is what the gradients in the final weights take without failures,
measured in the same call. The target refers to this.
- work goodput: gradients in the final weights / gradients computed.
- time to target: until the mean training loss of the last 100 applied steps is at most TARGET_LOSS.

Ray Train uses the best of several checkpoint intervals, chosen at the highest failure rate. `--quick` measures only one
failure every 15 s, and derives the other rows from the time lost per failure.
"""

from __future__ import annotations

import random
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import fmean, median
from typing import Any, NamedTuple

import torch

from benchmarks.goodput import model_and_data
from benchmarks.goodput.gradient_accounting import SMOOTHED, History, schedule_kills
from benchmarks.goodput.launch import Measured, run_ray_train, run_ripieno
from benchmarks.goodput.ray_train_environment import REQUIREMENTS, ensure_ray_train_python
from benchmarks.goodput.worker_kills import NoFirstGradient
from benchmarks.harness import Report, Target
from examples.fashion_mnist.task import FashionMnist
from ripieno.trainers import Split
from ripieno.trainers.data import fashion_mnist

EVERY_S = (15.0, 30.0, 60.0)
CHECKPOINTS_S = (1.0, 2.5, 5.0)
UNDISTURBED = 0.0
DENSEST = EVERY_S[0]
TARGET_LOSS = 0.45
LEAST = 0.01  # lower bound on a goodput used in a ratio
OURS, PEER = "ripieno", "Ray Train"


class Plan(NamedTuple):
    """Window lengths by seconds between failures (UNDISTURBED: none), and Ray Train's checkpoint intervals."""

    windows_s: dict[float, float]
    repetitions: int
    checkpoints_s: Sequence[float]


FULL = Plan({UNDISTURBED: 30, 15: 45, 30: 60, 60: 60}, 3, CHECKPOINTS_S)
QUICK = Plan({UNDISTURBED: 10, 15: 30}, 1, CHECKPOINTS_S[1:2])


class RunSettings(NamedTuple):
    """One run. `seed` determines the kills; `checkpoint_s` is Ray Train's interval, or 0 for Ripieno."""

    system: str
    every_s: float
    seed: int
    checkpoint_s: float


Measurements = dict[RunSettings, Measured | NoFirstGradient]


def measure(*, quick: bool) -> Report:
    plan = QUICK if quick else FULL
    settings: dict[str, Any] = {
        "quick": quick,
        "workers": model_and_data.WORKERS,
        "batch_size": model_and_data.BATCH,
        "target_loss": TARGET_LOSS,
    }
    settings["peer"] = " ".join(REQUIREMENTS)
    report = Report("goodput", {**settings, "windows_s": {f"{key:g}": value for key, value in plan.windows_s.items()}})
    _log("creating the environment for Ray Train (first run only)")
    ensure_ray_train_python()
    with _data() as data:
        done: Measurements = {}
        densest = [RunSettings(PEER, DENSEST, 0, checkpoint_s) for checkpoint_s in plan.checkpoints_s]
        our_runs = [RunSettings(OURS, DENSEST, seed, 0) for seed in range(plan.repetitions)]
        others = [RunSettings(OURS, every_s, 0, 0) for every_s in plan.windows_s if every_s != DENSEST]
        _run_all([*densest, *our_runs, *others], plan, data, done)
        best_s = max(plan.checkpoints_s, key=lambda gap_s: _useful_per_s(done[RunSettings(PEER, DENSEST, 0, gap_s)]))
        repeats = [RunSettings(PEER, DENSEST, seed, best_s) for seed in range(1, plan.repetitions)]
        others = [RunSettings(PEER, every_s, 0, best_s) for every_s in plan.windows_s if every_s != DENSEST]
        _run_all([*repeats, *others], plan, data, done)
    undisturbed = {
        system: _useful_per_s(done[RunSettings(system, UNDISTURBED, 0, checkpoint_s)])
        for system, checkpoint_s in ((OURS, 0.0), (PEER, best_s))
    }
    for every_s in (UNDISTURBED, *EVERY_S):
        for system in (OURS, PEER):
            cells = {cell: one for cell, one in done.items() if cell.system == system}
            report.rows += _rows(every_s, cells, undisturbed[system], best_s)
    kept = [row for row in report.rows if row["failure every, s"] == DENSEST and row["kept"] == "yes"]
    goodput = {row["system"]: row["goodput"] for row in kept}
    if any(row["runs"] == 0 for row in kept):
        goodput[OURS] = 0.0  # a system did not run, so the target is missed
    ratio = goodput[OURS] / max(LEAST, goodput[PEER])
    report.targets = [Target("goodput / Ray Train's, a failure every 15 s", ratio, 1.5, "higher")]
    return report


def _rows(every_s: float, cells: Measurements, undisturbed_per_s: float, best_s: float) -> Iterator[dict[str, Any]]:
    """Yield one row per checkpoint interval. Rates that were not run are derived from the highest failure rate."""
    measured = {cell for cell in cells if cell.every_s == every_s}
    source_s = every_s if measured else DENSEST
    for checkpoint_s in sorted({cell.checkpoint_s for cell in cells if cell.every_s == source_s}):
        if not measured and checkpoint_s not in (0.0, best_s):
            continue
        runs = [one for cell, one in cells.items() if (cell.every_s, cell.checkpoint_s) == (source_s, checkpoint_s)]
        passed = [run for run in runs if isinstance(run, Measured)]
        goodputs = [run.history.time_goodput(undisturbed_per_s) for run in passed if undisturbed_per_s]
        if not measured:
            goodputs = [1 - (1 - goodput) * DENSEST / every_s for goodput in goodputs]
        goodputs = goodputs or [0.0]
        times_s = [run.history.reached_s(TARGET_LOSS) for run in passed] if measured else []
        yield {
            "failure every, s": every_s or "never",
            "system": next(iter(cells)).system,
            "checkpoint every, s": checkpoint_s or "-",
            "kept": "yes" if checkpoint_s in (0.0, best_s) else "no",
            "goodput": median(goodputs),
            "from": min(goodputs),
            "to": max(goodputs),
            "work goodput": median(run.history.work_goodput for run in passed) if passed else 0.0,
            "samples/s": median(run.history.useful_per_s for run in passed) * model_and_data.BATCH if passed else 0.0,
            "time to target, s": _median_reached(times_s),
            "runs": len(passed) if measured else "derived",
            "kills that hit": sum(run.history.killed for run in passed) if measured else "-",
            "start, s": median(run.start_s for run in passed) if passed else float("nan"),
            "failed": "; ".join(str(run) for run in runs if not isinstance(run, Measured)) or "-",
        }


def _median_reached(times_s: Sequence[float]) -> float | str:
    """Return the median time to the target, counting runs that never reached it as slowest."""
    mid_s = sorted(at if at == at else float("inf") for at in times_s)[len(times_s) // 2] if times_s else float("inf")
    return mid_s if mid_s < float("inf") else "not reached" if times_s else "-"


def _useful_per_s(measured: Measured | NoFirstGradient) -> float:
    return measured.history.useful_per_s if isinstance(measured, Measured) else 0.0


def _run_all(cells: list[RunSettings], plan: Plan, data: Path, done: Measurements) -> None:
    """Run the cells in shuffled order, each in its own folder."""
    random.Random(len(cells)).shuffle(cells)
    for cell in cells:
        started_s = time.monotonic()
        window_s = plan.windows_s[cell.every_s]
        kills = schedule_kills(cell.every_s, window_s, cell.seed) if cell.every_s else ()
        with tempfile.TemporaryDirectory(prefix="goodput-", ignore_cleanup_errors=True) as name:
            folder = Path(name)
            for file in (model_and_data.PIXELS, model_and_data.LABELS):
                (folder / file).symlink_to(data / file)
            try:
                if cell.system == OURS:
                    done[cell] = run_ripieno(folder, kills, window_s)
                else:
                    done[cell] = run_ray_train(folder, kills, window_s, cell.checkpoint_s)
            except NoFirstGradient as error:
                done[cell] = error
        _log(f"{cell} took {time.monotonic() - started_s:.0f} s: {_summarize(done[cell])}")


def _summarize(measured: Measured | NoFirstGradient) -> str:
    if not isinstance(measured, Measured):
        return str(measured)
    history = measured.history
    samples_per_s = history.useful_per_s * model_and_data.BATCH
    return f"{samples_per_s:,.0f} samples/s, {history.killed} killed, loss {_last_loss(history)}"


def _last_loss(history: History) -> str:
    losses = [entry.loss for entry in history.kept if entry.loss is not None][-SMOOTHED:]
    return f"{fmean(losses):.3f}" if losses else "unknown"


@contextmanager
def _data() -> Iterator[Path]:
    folder = Path(tempfile.mkdtemp(prefix="goodput-data-"))
    try:
        images = fashion_mnist(Split.TRAIN, FashionMnist.folder)
        torch.save(images.pixels.clone(), folder / model_and_data.PIXELS)
        torch.save(images.labels, folder / model_and_data.LABELS)
        yield folder
    finally:
        shutil.rmtree(folder)


def _log(event: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {event}", file=sys.stderr, flush=True)
