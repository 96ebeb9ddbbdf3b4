"""Inference costs of a model: parameter count, FLOPs and latency."""

from __future__ import annotations

from collections.abc import Callable, Collection
from time import perf_counter

import torch
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.training.worker_context import Context

PARAMETERS, FLOPS, LATENCY = "parameters", "flops", "latency_s"
PASSES = 10


def measure_costs(names: Collection[str], module: nn.Module, context: Context) -> dict[str, float]:
    """Measure the requested metrics.

    parameters: The number of trainable elements.
    flops: The operations of `Task.metrics` on one validation sample, in matrix products, convolutions and attention. A
    multiply-add counts as two.
    latency_s: The shortest of `PASSES` timings of that call on this worker.
    """
    costs = {PARAMETERS: float(sum(one.numel() for one in module.parameters() if one.requires_grad))}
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
