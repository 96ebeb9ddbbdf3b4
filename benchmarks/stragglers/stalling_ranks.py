"""One rank of a balanced loop with `BackupWorkers`, in which the last rank stalls once."""

from __future__ import annotations

import time
from itertools import pairwise
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

from benchmarks.stragglers.cases import MICRO_BATCH_S, RANKS, WARM_UP_STEPS
from benchmarks.stragglers.sleeping_ranks import WIDTH, SleepingLayer
from benchmarks.stragglers.training_loops import run_rank
from ripieno.distributed import BackupWorkers, balance, init_process_group

ACCUMULATE = 8
STALL_S = 5.0
STEPS_AFTER = 30  # enough for the rank to wake up and take part again


def measure_stall(seed: int) -> list[dict[str, Any]]:
    torch.manual_seed(seed)
    data = torch.randn(RANKS * ACCUMULATE * (WARM_UP_STEPS + STEPS_AFTER), WIDTH)
    loader: DataLoader[Any] = DataLoader(data, 1, sampler=DistributedSampler(data, shuffle=False))  # type: ignore[arg-type]
    layer = SleepingLayer(WIDTH, WIDTH)
    optimizer = torch.optim.SGD(layer.parameters(), 0.01)
    model = BackupWorkers(layer, optimizer)
    ends_s = []
    for step in balance(loader, model, accumulate=ACCUMULATE):
        for number, batch in enumerate(step):
            if (dist.get_rank(), step.index, number) == (RANKS - 1, WARM_UP_STEPS, 1):
                time.sleep(STALL_S)
            (model(batch, MICRO_BATCH_S).square().mean() * step.weight).backward()
        optimizer.step()
        optimizer.zero_grad()
        ends_s.append(time.perf_counter())
    steps_s = [end_s - start_s for start_s, end_s in pairwise(ends_s)]
    usual_s = median(steps_s[: WARM_UP_STEPS - 1])
    after_s = steps_s[WARM_UP_STEPS - 1 :]
    row = {"stall, s": STALL_S, "usual step, s": usual_s, "longest delay, s": max(after_s) - usual_s}
    return [row | {"time lost, s": sum(after_s) - usual_s * len(after_s)}]


if __name__ == "__main__":
    run_rank(measure_stall, init_process_group)
