"""Balanced loops in which rank 1 stays away."""

import time
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

from ripieno.distributed import balance
from ripieno.orchestrator.scripts.balancing import rank_exchange
from tests.support.own_loops import get_rank


def stay_away(within_step):
    """Rank 1 hangs between steps, or leaves one and blocks as under NCCL: after a collective's call has returned."""
    rank_exchange.DEADLOCK_S = 1.0
    dist.init_process_group("gloo", timeout=timedelta(seconds=20 if within_step else 4))
    model = torch.nn.Linear(1, 1)
    data = torch.ones(400, 1)

    def run():
        for step in balance(DataLoader(data, sampler=DistributedSampler(data)), model, accumulate=2):
            for batch in step:
                if within_step and step.index == 2 and get_rank() == 1:
                    return
                model(batch).sum().backward()
            if step.index == 2 and get_rank() == (0 if within_step else 1):
                time.sleep(8)

    run()
    dist.all_reduce(torch.ones(1), async_op=True).wait()
