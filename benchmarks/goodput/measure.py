"""Goodput and time to a target loss under failures: Ripieno against Ray Train restarting from its last checkpoint.

Both train the same CNN on Fashion-MNIST with two single-core workers, batch size 64 and plain SGD. The clock starts at
the first gradient, which excludes the initial start-up (shown as `start, s`). A worker process gets SIGKILL at the same
seeded times in both systems, and both restart it themselves.

- lost: the share of the elapsed time beyond what the gradients in the final weights take at the rate before each kill.
- time to target: until the mean training loss of the last 100 applied steps is at most TARGET_LOSS.

Ray Train saves a checkpoint every second. Their cost lowers its rate, and does not count as lost.
"""

from __future__ import annotations

import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import torch

from benchmarks.goodput import model_and_data
from benchmarks.goodput.gradient_accounting import Kill, schedule_kills
from benchmarks.goodput.launch import Measured, run_ray_train, run_ripieno
from benchmarks.goodput.periodic_saves import measure_audits, measure_saves
from benchmarks.goodput.ray_train_environment import REQUIREMENTS, ensure_ray_train_python
from benchmarks.goodput.worker_kills import NoFirstGradient
from benchmarks.harness import Report, describe_range
from examples.fashion_mnist.task import FashionMnist
from ripieno.trainers import Split
from ripieno.trainers.data import fashion_mnist

EVERY_S = 60.0
KILLS_BY_RUN = (4, 3, 3)
CHECKPOINT_S = 1.0
TARGET_LOSS = 0.45
SYSTEMS: Mapping[str, Callable[[Path, Sequence[Kill], float], Measured]] = {
    "Ripieno": run_ripieno,
    "Ray Train": partial(run_ray_train, checkpoint_every_s=CHECKPOINT_S),
}


def measure(*, quick: bool, part: str = "") -> Report:
    """Run the systems in turn. `quick` has one run with one kill. Raises ValueError for an unknown part."""
    if part == "saves":
        return measure_saves(quick=quick)
    if part == "audit":
        return measure_audits(quick=quick)
    if part:
        raise ValueError(f"{part!r} is not a part of goodput; allowed: saves, audit")
    settings = {
        "quick": quick,
        "workers": model_and_data.WORKERS,
        "batch_size": model_and_data.BATCH,
        "target_loss": TARGET_LOSS,
        "peer": " ".join(REQUIREMENTS),
    }
    ensure_ray_train_python()
    runs: dict[str, list[dict[str, float]]] = {system: [] for system in SYSTEMS}
    with _data() as data:
        for seed, count in enumerate((1,) if quick else KILLS_BY_RUN):
            for system in SYSTEMS:
                runs[system].append(_measure_run(system, data, count * EVERY_S, seed))
                print(f"{system}: {runs[system][-1]}", file=sys.stderr, flush=True)
    return Report("goodput", settings, [_summarize(system, found) for system, found in runs.items()])


def _measure_run(system: str, data: Path, window_s: float, seed: int) -> dict[str, float]:
    kills = schedule_kills(EVERY_S, window_s, seed)
    with tempfile.TemporaryDirectory(prefix="goodput-", ignore_cleanup_errors=True) as folder:
        for file in (model_and_data.PIXELS, model_and_data.LABELS):
            Path(folder, file).symlink_to(data / file)
        try:
            start_s, history = SYSTEMS[system](Path(folder), kills, window_s)
        except NoFirstGradient as error:
            raise SystemExit(f"{system}: {error}") from None
    return {
        "kills": history.killed,
        "lost, %": 100 * (1 - history.time_goodput(history.measure_undisturbed_per_s(kills))),
        "gradients lost, %": 100 * (1 - history.work_goodput),
        "samples/s": history.useful_per_s * model_and_data.BATCH,
        "time to target, s": history.reached_s(TARGET_LOSS),
        "start, s": start_s,
    }


def _summarize(system: str, runs: Sequence[Mapping[str, float]]) -> dict[str, Any]:
    row: dict[str, Any] = {"system": system, "runs": len(runs), "kills": sum(run["kills"] for run in runs)}
    for name in [name for name in runs[0] if name not in row]:
        row |= describe_range(name, [run[name] for run in runs])
    return row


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
