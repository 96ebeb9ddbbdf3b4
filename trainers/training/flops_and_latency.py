"""Compute costs of a model: tokens and FLOPs per training sample, and parameters, FLOPs and latency at inference."""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable, Collection
from dataclasses import replace
from time import perf_counter

import torch
from torch import Tensor, nn
from torch.utils.flop_counter import FlopCounterMode

from ripieno.trainers.data.batch_collation import CPU
from ripieno.trainers.devices import get_device_name
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.training.worker_context import Context

PEAK_FLOPS = {
    "NVIDIA B200": 2250e12,
    "NVIDIA H200": 989e12,
    "NVIDIA H100 80GB HBM3": 989e12,
    "NVIDIA H100 NVL": 835e12,
    "NVIDIA H100 PCIe": 756e12,
    "NVIDIA A100": 312e12,
    "NVIDIA L40S": 362e12,
    "NVIDIA L4": 121e12,
    "NVIDIA A10": 125e12,
    "Tesla V100-SXM2": 125e12,
    "Tesla T4": 65e12,
}
"""Peak dense 16-bit FLOP/s by device name prefix, from NVIDIA's data sheets."""

WORKLOAD_METRICS = ("tokens", "operations", "peak")
"""The metrics that `measure_workload` may return."""

PARAMETERS, FLOPS, LATENCY = "parameters", "flops", "latency_s"
PASSES = 10


def get_peak_flops(device: torch.device) -> float:
    """Return the device's peak FLOP/s, or 0 if it is unknown."""
    name = get_device_name(device)
    return next((peak for known, peak in PEAK_FLOPS.items() if re.match(rf"{known}\b", name)), 0.0)


def count_flops(passes: Callable[[], object], device: torch.device) -> float:
    """Call `passes` and count its FLOPs. Returns 0 without counting if the device's peak is unknown."""
    if not get_peak_flops(device):
        passes()
        return 0.0
    from torch.utils.flop_counter import FlopCounterMode

    # torch never again compiles code that it first met under the counter
    with warnings.catch_warnings(), torch.compiler.set_stance("force_eager"), FlopCounterMode(display=False) as counter:
        warnings.filterwarnings("ignore", "Using `torch.compile.module.` when there are global hooks")
        passes()
    passes()  # so that compilation is not timed as a step
    return float(counter.get_total_flops())


def measure_workload(indices: Tensor, operations: float, context: Context, devices: int = 1) -> dict[str, float]:
    """Return the tokens and FLOPs per sample and the total peak FLOP/s, omitting unknown ones.

    `operations` is the FLOP count of the gradient over all `indices`.
    """
    tokens = context.task.tokens(replace(context, device=CPU).batch(Split.TRAIN, indices))
    samples = len(indices)
    found = zip(
        WORKLOAD_METRICS,
        (tokens / samples, operations / samples, devices * get_peak_flops(context.device)),
        strict=True,
    )
    return {name: metric for name, metric in found if metric}


def measure_costs(names: Collection[str], module: nn.Module, context: Context) -> dict[str, float]:
    """Measure the requested metrics.

    parameters: The number of trainable elements.
    flops: The operations of `Task.metrics` on one validation sample, in matrix products, convolutions and attention. A
    multiply-add counts as two.
    latency_s: The shortest of `PASSES` timings of that call on this worker.
    """
    costs = {PARAMETERS: float(sum(p.numel() for p in module.parameters() if p.requires_grad))}
    if not {FLOPS, LATENCY}.isdisjoint(names):
        batch = context.batch(Split.VALIDATION, torch.arange(1))
        with context.evaluation_mode():
            module.eval()
            with FlopCounterMode(display=False) as counter:
                context.task.metrics(module, batch)
            costs[FLOPS] = float(counter.get_total_flops())
            if LATENCY in names:
                passes = (_time_call(lambda: context.task.metrics(module, batch)) for _ in range(PASSES))
                costs[LATENCY] = min(passes)
    return {name: costs[name] for name in names}


def _time_call(function: Callable[[], object]) -> float:
    started_s = perf_counter()
    function()
    if torch.accelerator.is_available():
        torch.accelerator.synchronize()
    return perf_counter() - started_s
