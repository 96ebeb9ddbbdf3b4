"""The true performance of a training workload, from tables that Pollux's authors measured on 16 nodes of 4 T4s."""

from __future__ import annotations

import csv
from collections import defaultdict
from functools import cached_property
from math import ceil, log
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from scipy.interpolate import LinearNDInterpolator

from benchmarks.scheduler.throughput_model import Estimate

EPOCHS = {"bert": 2, "cifar10": 100, "ncf": 10, "imagenet": 90, "deepspeech2": 80, "yolov3": 50}
FEW = 1e-8  # tolerance, so that 4.000000001 rounds up to 4
CANDIDATES = 50  # batch sizes that a job considers


class Noise(NamedTuple):
    """The squared norm and variance of a gradient at the initial batch size."""

    norm2: float
    variance: float

    def gain(self, batch: float, initial: int) -> float:
        """Return the progress of one step, in steps of the initial batch size. Source: Qiao et al. 2021, equation 5."""
        return (self.variance + self.norm2) / (self.variance * initial / batch + self.norm2)


class Batches(NamedTuple):
    """Batch configurations, each float64 [candidates]: micro-batch size, accumulation steps and total size."""

    atomic: NDArray[np.float64]
    accumulations: NDArray[np.float64]
    total: NDArray[np.float64]


def read_rows(file: Path) -> list[dict[str, str]]:
    with file.open(encoding="utf-8") as table:
        return list(csv.DictReader(table))


class Application:
    """A training workload.

    Attributes:
        initial, largest: Batch sizes.
        least, most: Bounds on the micro-batch size per GPU.
        progress: Progress at the end of each epoch, starting with 0; independent of the batch size.
        estimates: Fitted step time models, keyed by the measurements behind them.
    """

    def __init__(self, folder: Path) -> None:
        self.name, self.epochs = folder.name, EPOCHS[folder.name]
        self._folder = folder
        epochs = {int(file.stem.split("-")[-1]): read_rows(file) for file in folder.glob("validation-*.csv")}
        self._noise = {
            batch: [Noise(float(row["grad_sqr"]), float(row["grad_var"])) for row in epochs[batch]]
            for batch in sorted(epochs)
        }
        self.initial, self.largest = min(epochs), max(epochs)
        ends = [min(float(table[epoch]["progress"]) for table in epochs.values()) for epoch in range(self.epochs)]
        self.progress = [0.0, *ends]
        self._placements = read_rows(folder / "placements.csv")
        measured = [int(row["local_bsz"]) for row in self._placements]
        self.least, self.most = min(measured), 8 if self.name == "yolov3" else max(measured)
        self._times: dict[tuple[tuple[int, ...], int], tuple[float, float]] = {}
        self._batches: dict[int, Batches | None] = {}
        self.estimates: dict[frozenset[tuple[int, int, int]], Estimate] = {}

    def step_times(self, placement: tuple[int, ...], atomic: int) -> tuple[float, float]:
        """Return the seconds of a pass with its exchange, and of the exchange alone. `placement` is GPUs per node."""
        key = placement, atomic
        if key not in self._times:
            canonical = min(placement[start:] + placement[:start] for start in range(len(placement)))
            table = self._tables.get("".join(map(str, canonical)))
            if table is not None:
                sizes, *columns = table
                step, sync = (float(np.interp(atomic, sizes, column)) for column in columns)
            else:
                step, sync = map(float, self._interpolator([min(len(placement), 16), sum(placement), atomic])[0])
            self._times[key] = step, sync
        return self._times[key]

    def noise(self, batch: int, epoch: int) -> Noise:
        """Return the gradient noise in an epoch, interpolated between the measured batch sizes."""
        below, above = max(b for b in self._noise if b <= batch), min(b for b in self._noise if b >= batch)
        part = 0.0 if below == above else (batch - below) / (above - below)
        low, high = self._noise[below][epoch], self._noise[above][epoch]
        return Noise(*(part * upper + (1 - part) * lower for lower, upper in zip(low, high, strict=True)))

    def batches(self, gpus: int) -> Batches | None:
        """Return the batch configurations worth trying; None if the workload cannot use this many GPUs."""
        if gpus not in self._batches:
            self._batches[gpus] = self._list_batches(gpus)
        return self._batches[gpus]

    def _list_batches(self, gpus: int) -> Batches | None:
        smallest = max(self.initial, self.least * gpus)
        if smallest > self.largest:
            return None
        per_gpu = np.exp(np.linspace(log(smallest), log(self.largest), CANDIDATES)) / gpus
        accumulations = np.ceil(per_gpu / self.most - FEW) - 1
        if gpus == 1:  # a single pass shows no variance
            accumulations = np.where(per_gpu > self.initial + FEW, np.maximum(accumulations, 1), accumulations)
        atomic = np.ceil(per_gpu / (accumulations + 1) - FEW)
        batch_options = sorted(
            {(int(a), int(f)) for a, f in zip(atomic, accumulations, strict=True) if self.least <= a <= self.most}
        )
        atomic, accumulations = np.array(batch_options, dtype=float).T
        return Batches(atomic, accumulations, gpus * atomic * (accumulations + 1))

    def split(self, batch: int, gpus: int) -> tuple[int, int]:
        """Return the micro-batch size and accumulation steps for this batch on `gpus` GPUs."""
        per_gpu = ceil(batch / gpus - FEW)
        accumulations = ceil(per_gpu / self.most - FEW) - 1
        if gpus == 1 and batch > self.initial:
            accumulations = max(1, accumulations)
        return ceil(per_gpu / (accumulations + 1) - FEW), accumulations

    @cached_property
    def _tables(self) -> dict[str, NDArray[np.float64]]:
        """The micro-batch sizes and the two times of `step_times`, by placement."""
        found = defaultdict(list)
        for row in self._placements:
            found[row["placement"]].append([float(row[name]) for name in ("local_bsz", "step_time", "sync_time")])
        return {placement: np.array(table).T for placement, table in found.items()}

    @cached_property
    def _interpolator(self) -> LinearNDInterpolator:
        """Interpolates the two times for unmeasured placements, by nodes, GPUs and micro-batch size."""
        groups = defaultdict(list)
        for row in self._placements:
            key = len(row["placement"]), sum(map(int, row["placement"])), int(row["local_bsz"])
            groups[key].append([float(row["step_time"]), float(row["sync_time"])])
        points = sorted(groups)
        times = [np.mean(groups[point], axis=0) for point in points]
        for row in read_rows(self._folder / "scalability.csv"):
            points.append((int(row["num_nodes"]), int(row["num_replicas"]), int(row["local_bsz"])))
            times.append(np.array([float(row["step_time"]), float(row["sync_time"])]))
        return LinearNDInterpolator(np.array(points, dtype=float), np.array(times))
