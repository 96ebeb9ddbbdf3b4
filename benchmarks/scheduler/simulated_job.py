"""One job of a workload: its true progress, its own measurements, and what it reports to the scheduler."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from math import log
from typing import Any

import numpy as np

from benchmarks.scheduler.throughput_model import Estimate, fit_estimate
from benchmarks.scheduler.workload_performance import Application, Batches, Noise
from ripieno.orchestrator.controller.scheduling import LONG_GPU_S
from ripieno.orchestrator.controller.scheduling.cluster_model import Run, Shape, Slots
from ripieno.orchestrator.controller.scheduling.loss_budget import LOSES_NOTHING, StopCost

SIZES = (1, 2, 4, 8, 16, 32, 64)
GROWTH = 4  # a job offers at most this multiple of the most GPUs that it has run on
RESTART_S = 30
SURPRISE = 0.02  # relative prediction error above which a job refits its model
ALWAYS_ONE = {"ncf": 32_768}  # batch size of workloads that can use only one GPU
GPUS_PER_NODE = 4


class SimulatedJob:
    """A job. If `elastic`, it takes any of SIZES and adapts its batch; otherwise both are fixed by the workload."""

    def __init__(self, number: int, row: Mapping[str, str], application: Application, *, elastic: bool) -> None:
        self.name, self.id = row["name"], f"{number:04} {row['name']}"
        self.application, self.elastic = application, elastic
        self.arrived_s, self.size = int(row["time"]), int(row["num_replicas"])
        self.batch: int | None = int(row["batch_size"])
        if elastic:
            self.batch = ALWAYS_ONE.get(application.name)
        self.held: Slots = ()
        self.placement: tuple[int, ...] = ()  # GPUs on each of its nodes
        self.progress, self.epoch, self.restart_s = 0.0, 0, 0
        self.done_s: int | None = None
        self.changed_s: float | None = None
        self.long_s: float | None = None
        self.held_gpu_s = self.served_gpu_s = 0.0  # in whole intervals, as the published policy counts; and exactly
        self._waits_s = self.longest_wait_s = 0.0
        self._settled = 0.0  # the GPU-seconds served until the latest preemption
        self._lost = 0.0
        self._atomic = self._accumulations = self._most = 0
        self._measured: dict[tuple[int, int, int], tuple[float, float]] = {}
        self._estimate: Estimate | None = None
        self._noise = Noise(0.0, 0.0)
        self._offers: tuple[object, tuple[tuple[int, ...], tuple[float, ...]]] = (None, ((), ()))

    @property
    def completion_s(self) -> int:
        """Seconds from submission to completion, for a finished job."""
        assert self.done_s is not None
        return self.done_s - self.arrived_s

    def to_run(self, alone_s: float, shape: Shape, *, has_budget: bool) -> Run:
        """Return the job as the decision sees it. `alone_s` is its duration on the workload's GPU count."""
        end = self.application.progress[-1]
        sizes, speeds = self._elastic_offers() if self.elastic else ((self.size,), (end / alone_s,))
        return Run(
            self.id, "", self.arrived_s, shape, sizes, speeds, end - self.progress, self.held, self.changed_s,
            self.served_gpu_s, self.long_s, cost=self._estimate_stop_cost() if has_budget else LOSES_NOTHING,
        )  # fmt: skip

    def _estimate_stop_cost(self) -> StopCost:
        size = len(self.held) or (1 if self.elastic else self.size)
        loss = RESTART_S * size
        gain = max(0.0, self.served_gpu_s - self._settled - loss)
        saved = max(0.0, self.served_gpu_s - self._lost - loss)
        return StopCost(size, loss, gain=gain, saved=saved, charged=self._lost, is_steady=True)

    def move(self, held: Slots, now_s: float) -> None:
        """Assign these GPUs from now on."""
        if not held:
            self._settled = self.served_gpu_s
            self._lost += RESTART_S * len(self.held)
        self.held, self.changed_s = held, now_s
        self.placement = tuple(Counter(slot.node for slot in held).values())
        if held:
            self._choose_batch()
            self.restart_s = RESTART_S

    def run(self, seconds: float, now_s: float) -> None:
        """Advance by `seconds`, or to completion, which sets `done_s`."""
        self._waits_s = 0.0 if self.held else self._waits_s + seconds
        self.longest_wait_s = max(self.longest_wait_s, self._waits_s)
        if not self.held:
            return
        waited_s = min(self.restart_s, seconds)
        self.restart_s -= int(waited_s)
        used_s, gpus = waited_s, sum(self.placement)
        while used_s < seconds and self.done_s is None:
            rate, end = self._rate(), self.application.progress[self.epoch + 1]
            if self.progress + rate * (seconds - used_s) < end:
                self.progress += rate * (seconds - used_s)
                used_s = seconds
            else:
                used_s += round((end - self.progress) / rate)
                self.progress, self.epoch = end, self.epoch + 1
                if self.epoch == self.application.epochs:
                    self.done_s = int(now_s + used_s)
            if self.batch is None:
                self._choose_batch()
        self.served_gpu_s += used_s * gpus
        self.held_gpu_s += seconds * gpus
        if self.long_s is None and self.held_gpu_s >= LONG_GPU_S:
            self.long_s = now_s + seconds

    def _rate(self) -> float:
        """Return the progress per second. An elastic job also records a measurement."""
        application, placement = self.application, self.placement
        batch = sum(placement) * self._atomic * (self._accumulations + 1)
        step_s, exchange_s = application.step_times(placement, self._atomic)
        noise = application.noise(batch, self.epoch)
        if self.elastic:
            self._noise = noise
            self._measure(len(placement), sum(placement), step_s, exchange_s)
        return noise.gain(batch, application.initial) / (step_s + (step_s - exchange_s) * self._accumulations)

    def _measure(self, nodes: int, gpus: int, step_s: float, exchange_s: float) -> None:
        key = nodes, gpus, self._atomic
        if key in self._measured:
            return
        batch_sizes = {samples for on, count, samples in self._measured if (on, count) == (nodes, gpus)}
        new = not batch_sizes or len({samples for *_, samples in self._measured}) == 1
        self._measured[key] = step_s, exchange_s
        self._most = max(self._most, gpus)
        if self._estimate is not None and not new:
            predicted = self._estimate.step_times(
                np.array(gpus, float), np.array(nodes > 1), np.array(self._atomic, float)
            )
            if all(
                abs(log(one / other)) < SURPRISE
                for one, other in zip(predicted, (step_s - exchange_s, step_s), strict=True)
            ):
                return
        seen = frozenset(self._measured)  # shared by all jobs of this application
        if seen not in self.application.estimates:
            self.application.estimates[seen] = fit_estimate(self._measured)
        self._estimate = self.application.estimates[seen]

    def _choose_batch(self) -> None:
        application, gpus = self.application, sum(self.placement)
        if self.batch is not None or self._estimate is None:
            batch = self.batch or max(application.initial, application.least * gpus)
            self._atomic, self._accumulations = application.split(batch, gpus)
        else:
            batch_options = application.batches(gpus)
            assert batch_options is not None, "the job offered this GPU count"
            best = int(np.argmax(self._speeds(batch_options, gpus, len(self.placement) > 1)))
            self._atomic, self._accumulations = int(batch_options.atomic[best]), int(batch_options.accumulations[best])
        self._atomic = min(self._atomic, int(application.largest / (gpus * (self._accumulations + 1))))

    def _elastic_offers(self) -> tuple[tuple[int, ...], tuple[float, ...]]:
        """Return `_compute_offers`, recomputed only when its inputs have changed."""
        cache_key = self._noise, self._most, id(self._estimate)
        if self._offers[0] != cache_key:
            self._offers = cache_key, self._compute_offers()
        return self._offers[1]

    def _compute_offers(self) -> tuple[tuple[int, ...], tuple[float, ...]]:
        """Return the job's sizes and its estimated progress per second at each."""
        if self._estimate is None:
            return SIZES, ()
        if self.batch is not None:
            return (1,), (float(self._speeds(self._make_rigid_offer(), 1, False)[0]),)
        found = [
            (size, float(self._speeds(batch_options, size, size > GPUS_PER_NODE).max()))
            for size in SIZES
            if size <= GROWTH * self._most and (batch_options := self.application.batches(size)) is not None
        ]
        sizes, speeds = zip(*found, strict=True)
        return sizes, speeds

    def _make_rigid_offer(self) -> Batches:
        assert self.batch is not None
        atomic, accumulations = self.application.split(self.batch, 1)
        return Batches(*(np.array([float(value)]) for value in (atomic, accumulations, atomic * (accumulations + 1))))

    def _speeds(self, batch_options: Batches, gpus: int, across: bool) -> Any:
        assert self._estimate is not None
        passes, last = self._estimate.step_times(np.array(gpus, float), np.array(across), batch_options.atomic)
        norm2, variance = self._noise
        gains = (variance + norm2) / (variance * self.application.initial / batch_options.total + norm2)
        return gains / (batch_options.accumulations * passes + last)
