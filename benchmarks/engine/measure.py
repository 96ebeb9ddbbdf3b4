"""Throughput of the core, virtual pool and journal, and the cost of a quorum decision.

No other system has a comparable component, so rates are normalized by a fixed Python loop timed in the same run.
"""

from __future__ import annotations

import random
import tempfile
import time
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.harness import REFERENCE_LOOPS_PER_S, Report, Target, loops_per_s
from ripieno.orchestrator.core import Core
from ripieno.orchestrator.core.event_and_action_types import (
    Actions,
    Arrivals,
    Decision,
    EventBatch,
    Evidence,
    Ref,
    Result,
    RoundTrip,
    Work,
)
from ripieno.orchestrator.journal.file_journal import FileJournal
from ripieno.orchestrator.journal.record_serialization import encode
from ripieno.orchestrator.quorum import make_quorum
from ripieno.orchestrator.running.engine_event_loop import freeze_gc
from ripieno.orchestrator.worker_pools.event_loop import run_event_loop
from ripieno.orchestrator.worker_pools.latency_models import Latency, ShiftedExponential
from ripieno.orchestrator.worker_pools.simulated_pool import VirtualPool
from tests.support.noop_strategy import PinnedRounds

WORKERS = (10, 100, 1_000, 10_000)
REFRESH_WORKERS = (10, 64, 100, 256, 1_000, 10_000)
BEST_OF = 5
REFRESH_EVERY = 4  # rounds between new estimates in `dynamic`


class ThreeQuarters:
    """A quorum with k = 0.75 n."""

    def decide(self, evidence: Evidence) -> Decision:
        return Decision(max(1, evidence.present * 3 // 4), "three quarters")


def measure(*, quick: bool) -> Report:
    report = Report("engine", {"quick": quick, "best_of": BEST_OF, "items": 20_000 if quick else 200_000})
    loops = loops_per_s()
    rates = {}
    for workers in WORKERS:
        rate, bytes_ = _items_per_s(workers, report.settings["items"])
        rates[workers] = rate
        report.rows.append(
            {
                "workers": workers,
                "items/s": rate,
                "items per loop": rate / loops,
                "items/s at reference speed": rate / loops * REFERENCE_LOOPS_PER_S,
                "journal bytes per item": bytes_,
            }
        )
    report.rows.extend(_measure_record_sizes())
    refresh = {workers: _refresh_ms(workers) for workers in REFRESH_WORKERS}
    report.rows.extend({"workers": workers, "`dynamic` refresh, ms": ms} for workers, ms in refresh.items())
    slowest = min(rates[workers] for workers in WORKERS[:-1]) / loops * REFERENCE_LOOPS_PER_S
    report.targets = [
        Target("items/s at 10 to 1,000 workers, at reference speed", slowest, 50_000, "higher"),
        Target("cost per item, 10,000 workers / 100 workers", rates[100] / rates[10_000], 2.5, "lower"),
        Target("slowest `dynamic` refresh from 10 to 10,000 workers, ms", max(refresh.values()), 20, "lower"),
    ]
    return report


def _items_per_s(workers: int, items: int) -> tuple[float, float]:
    best, bytes_ = 0.0, 0.0
    rounds = max(4, items // (workers * 3 // 4))
    for _ in range(BEST_OF):
        with tempfile.TemporaryDirectory() as folder, freeze_gc():
            strategy = PinnedRounds(rounds)
            core = Core(strategy, ThreeQuarters())
            latency = Latency(ShiftedExponential(0.7))
            pool = VirtualPool(workers, _noop, latency=latency, aggregators=0)
            journal = FileJournal(Path(folder), "benchmark", segment_bytes=1 << 30)
            handle = partial(_journal_and_handle, core, journal)
            started = time.perf_counter()
            done = sum(
                type(event) is Result for batch, _ in run_event_loop(core, pool, handle) for event in batch.events
            )
            elapsed_s = time.perf_counter() - started
            journal.close()
            bytes_ = sum(file.stat().st_size for file in Path(folder).iterdir()) / done
            best = max(best, done / elapsed_s)
    return best, bytes_


def _journal_and_handle(core: Core, journal: FileJournal, batch: EventBatch) -> Actions:
    journal.append(batch)
    return core.handle(batch)


def _noop(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
    return {}, {}


def _measure_record_sizes() -> Sequence[dict[str, Any]]:
    """Measure journal sizes for a no-op item, and for a step with eight gradient results and one aggregate."""
    noop = EventBatch(1234.567891, (Result(123_456, 1, "worker-12", {}, {}, 0.0123, 1234.567),))
    gradient = Result(
        123_456,
        1,
        "worker-7",
        {"gradient": Ref("123456.gradient")},
        {"loss": 0.4321, "norm2": 1.2345, "samples": 64.0},
        0.0123,
        1234.567,
    )
    step = [EventBatch(1234.567891, (gradient,))] * 9
    rows = []
    for name, batches in (("no-op item", [noop]), ("8-worker step", step)):
        size = sum(len(encode(batch)) for batch in batches)
        started = time.perf_counter()
        for _ in range(20_000):
            for batch in batches:
                encode(batch)
        encode_us = (time.perf_counter() - started) / 20_000 * 1e6
        with tempfile.TemporaryDirectory() as folder:
            journal = FileJournal(Path(folder), "benchmark", segment_bytes=1 << 30)
            started = time.perf_counter()
            for _ in range(5_000):
                for batch in batches:
                    journal.append(batch)
            append_us = (time.perf_counter() - started) / 5_000 * 1e6
            journal.close()
        rows.append({"record": name, "bytes": size, "encode, µs": encode_us, "append, µs": append_us})
    return rows


def _refresh_ms(workers: int) -> float:
    """Time the slowest of REFRESH_EVERY consecutive decisions, which re-estimates the round times; best of 8."""
    draw = random.Random(workers)
    trips = {
        f"worker-{number}": [RoundTrip(float(at), 0.3 + 0.7 * draw.expovariate(1.0), True) for at in range(40)]
        for number in range(workers)
    }
    arrivals = [Arrivals(workers, sorted(draw.expovariate(1.0) for _ in range(min(workers, 64)))) for _ in range(50)]
    signals = {
        "loss": 1.0,
        "k": workers / 2,
        "sum_norm2": workers * 1.0,
        "norm2": 0.5,
        "learning_rate": 0.1,
        "momentum": 0.9,
    }
    quorum = make_quorum("dynamic")
    memory = None
    taken_ms = []
    for round_ in range(1, 41):
        evidence = Evidence(
            round_,
            0.0,
            40.0 + round_,
            workers,
            workers,
            1,
            trips,
            arrivals,
            dict.fromkeys(trips, 0.1),
            signals,
            memory,
            0,
        )
        started = time.perf_counter()
        decision = quorum.decide(evidence)
        taken_ms.append((time.perf_counter() - started) * 1e3)
        memory = decision.memory
    return min(max(taken_ms[first : first + REFRESH_EVERY]) for first in range(8, 40, REFRESH_EVERY))
