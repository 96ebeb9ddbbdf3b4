"""Two DDP ranks whose cores are shared with busy processes; and the first rank alone."""

from __future__ import annotations

import json
import sys
import tempfile
import time
from contextlib import ExitStack
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from benchmarks.stragglers.crowded_cores import RANKS, SLOW_RANK, Crowding, crowd_core
from benchmarks.stragglers.language_model import WORDS, LanguageModel, Texts
from benchmarks.stragglers.timed_runs import pin_rank
from ripieno.cluster.forkserver import ForkServer

BATCH_SIZE = 16
LENGTH = 64
SAMPLES = 1000 * BATCH_SIZE
WARM_UP_STEPS = 2
ENVIRONMENT = {"GLOO_SOCKET_IFNAME": "lo"}


def draw_samples(count: int) -> Tensor:
    """Return pairs of a token and its successor, [count, LENGTH, 2]."""
    return torch.randint(1, WORDS, (count, LENGTH + 1), generator=torch.Generator().manual_seed(0)).unfold(1, 2, 1)


def measure_ddp(server: ForkServer, crowding: Crowding) -> list[dict[str, Any]]:
    """Return a row for DDP on both ranks and, if one is always slow, a row for DDP without it."""
    fork = partial(server.fork, f"{__name__}:run_rank", name="ddp", path=sys.path, environment=ENVIRONMENT)
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        ranks = [stack.enter_context(fork(json.dumps([rank, folder, crowding]))) for rank in range(RANKS)]
        for rank in ranks:
            rank.wait()
        rows: list[dict[str, Any]] = json.loads(Path(folder, "rows.json").read_bytes())
    return rows


def run_rank(argument: str) -> None:
    rank, folder, fields = json.loads(argument)
    crowding = Crowding(*fields)
    pin_rank(rank)
    torch.set_num_threads(1)
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=RANKS)
    fast = dist.new_group([0])
    with crowd_core(rank, crowding):
        rows = [{"system": "DDP", **_time_steps(dist.group.WORLD, crowding.window_s)}]
        if rank != SLOW_RANK:
            if crowding.has_slow_rank and not crowding.period_s:
                rows.append({"system": "DDP without the slow rank", **_time_steps(fast, crowding.window_s)})
            Path(folder, "rows.json").write_text(json.dumps(rows))
        dist.barrier()
    dist.destroy_process_group()


def _time_steps(group: Any, window_s: float) -> dict[str, float]:
    """Time the steps that follow the warm-up, until one ends after the window."""
    model = DistributedDataParallel(LanguageModel(), process_group=group)
    optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)  # a Task's default
    batches = cycle(draw_samples(SAMPLES).split(BATCH_SIZE)[dist.get_rank() :: group.size()])

    def take_step() -> None:
        model(Texts(next(batches), [LENGTH])).backward()
        optimizer.step()
        optimizer.zero_grad()

    for _ in range(WARM_UP_STEPS):
        take_step()
    dist.barrier(group)
    start_s = time.perf_counter()
    elapsed_s = torch.zeros(1)
    steps = 0
    while elapsed_s < window_s:
        take_step()
        steps += 1
        dist.all_reduce(elapsed_s.fill_(time.perf_counter() - start_s), dist.ReduceOp.MAX, group)
    tokens = steps * group.size() * BATCH_SIZE * LENGTH
    return {"tokens/s": tokens / float(elapsed_s), "gradients per step": float(group.size())}
