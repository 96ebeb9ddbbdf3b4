"""Gradient compression: bytes saved, codec time and accuracy on Fashion-MNIST.

Each compressed run is paired with the uncompressed run of the same seed, and ± is half the 95 % interval of the mean
difference. A codec pays off on networks slower than its break-even rate, where the bytes saved take longer to send than
to encode and decode.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator, Mapping
from math import sqrt
from statistics import fmean, median, stdev
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import torch

from benchmarks.harness import Report
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.engine.core.engine_interfaces import Pool
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.tensor_store.shared_memory_store import SharedValues
from ripieno.orchestrator.engine.worker_pools.in_process_pool import InlinePool
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.orchestrator.spec import Spec
from ripieno.trainers import keep_freed_memory, make_deterministic
from ripieno.trainers.gradient_compression import CODECS, make_codec
from ripieno.trainers.gradient_compression.chunked_encoding import decode, describe_codes, encode
from ripieno.trainers.tensors.thread_pools import limit_cores

NUMBERS, TIMES = 10_000_000, 9
LAYERS = ((1000, 1000),) * 10
SEEDS, QUICK_SEEDS = 5, 2
STUDENT = {2: 12.71, 5: 2.776}  # Student's t for 95 %, by number of seeds


class RunKind(NamedTuple):
    """A kind of run: its spec `section`, the overrides used with a codec (`otherwise`) and its `length` key."""

    verb: str
    section: Mapping[str, Any]
    otherwise: Mapping[str, Mapping[str, Any]]
    length: str


SGD = {"name": "sgd", "lr": 0.1, "momentum": 0.9}
TRAIN = {"workers": 4, "quorum": "full", "batch_size": 128, "optimizer": SGD, "epochs": 4}
RUN_KINDS = {
    "train": RunKind("train", TRAIN, {"top_k": {"optimizer": {"name": "sgd", "lr": 1.0}}}, "epochs"),
    "train, 10 local steps": RunKind(
        "train", {**TRAIN, "local_steps": 10, "outer_optimizer": {"name": "sgd", "lr": 1.0}}, {}, "epochs"
    ),
    "federate": RunKind(
        "federate",
        {
            "workers": 1,
            "clients": 10,
            "rounds": 8,
            "partition": "dirichlet",
            "aggregation": "fedavg",
            "local": {"batch_size": 128, "optimizer": SGD},
        },
        {},
        "rounds",
    ),
}
REFUSED = "top_k, with momentum"
"""A combination that validation rejects, measured to show why."""


def measure(*, quick: bool) -> Report:
    """Run the benchmark. `quick` uses two seeds and half the training."""
    make_deterministic(1)
    keep_freed_memory()
    limit_cores(1)
    seeds = range(QUICK_SEEDS if quick else SEEDS)
    report = Report("compression", {"quick": quick, "seeds": len(seeds), "numbers": NUMBERS})
    for name in CODECS:
        _add(report, _measure_cost(name))
    for run_kind, settings in RUN_KINDS.items():
        plain = [_measure_accuracy(settings, "", seed, quick) for seed in seeds]
        for name in ("", *CODECS, *([REFUSED] if settings.otherwise else [])):
            scores = [_measure_accuracy(settings, name, seed, quick) for seed in seeds] if name else plain
            drops = [before - after for before, after in zip(plain, scores, strict=True)]
            half = STUDENT[len(seeds)] * stdev(drops) / sqrt(len(seeds))
            metrics = {"accuracy %": fmean(scores), "points lost": fmean(drops), "±": half}
            _add(report, {"run": run_kind, "compression": name or "none", **metrics})
    return report


def _add(report: Report, row: dict[str, Any]) -> None:
    report.rows.append(row)
    print(row, file=sys.stderr, flush=True)


def _measure_cost(name: str) -> dict[str, Any]:
    """Measure a codec's size and median CPU time on one core, for a gradient with a residual."""
    codec = make_codec({"name": name}).fitted(lambda: LAYERS)
    gradient, before = torch.randn(2, NUMBERS)
    codes = {
        key: torch.empty(template.shape, dtype=template.dtype)
        for key, template in describe_codes(codec, NUMBERS).items()
    }
    residual = torch.empty(NUMBERS)
    encoded_s = median(_time_calls(lambda: encode(codec, gradient, before, codes, residual)))
    decoded_s = median(_time_calls(lambda: decode(codec, codes, gradient)))
    sent_bytes = sum(code.nbytes for code in codes.values())
    return {
        "codec": name,
        "relative size": sent_bytes / gradient.nbytes,
        "encode 10 M, ms": 1e3 * encoded_s,
        "decode 10 M, ms": 1e3 * decoded_s,
        "break-even, Gbit/s": 8e-9 * (gradient.nbytes - sent_bytes) / (encoded_s + decoded_s),
    }


def _time_calls(function: Callable[[], object]) -> Iterator[float]:
    function()
    for _ in range(TIMES):
        started_s = time.process_time()
        function()
        yield time.process_time() - started_s


def _measure_accuracy(run_kind: RunKind, compression: str, seed: int, quick: bool) -> float:
    """Return the test accuracy in percent. `compression` is a codec, "" or REFUSED."""
    codec = compression.partition(",")[0] or None
    section = {**run_kind.section, **run_kind.otherwise.get(compression, {}), "compression": codec}
    section[run_kind.length] //= 2 if quick else 1
    with TemporaryDirectory(dir="/dev/shm") as folder:
        spec = Spec.model_validate(
            {
                "task": "benchmarks.compression.task:MLP",
                run_kind.verb: section,
                "seed": seed,
                "state": folder,
                "tracking": {"enabled": False},
            }
        )
        outcome = start(spec, open_pool=_open_inline_pool)
    assert outcome.outcome == "done", outcome.reason
    return 100 * outcome.metrics["test_accuracy"]


def _open_inline_pool(started: Started, spec: Spec, values: SharedFolder) -> Pool:
    return InlinePool(spec.section.max_worker_count, LocalTask(spec, started.paths).execute(SharedValues(values)))
