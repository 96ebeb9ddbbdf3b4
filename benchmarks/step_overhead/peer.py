"""One DDP process, controlled through stdin.

"compute N" or "ddp N" runs a window of N steps after WARM_UP steps, and rank 0 prints its seconds. "weights FILE" saves
the model. A window starts and ends with a barrier, so the slowest process counts.
"""

from __future__ import annotations

import json
import os
import sys
import time
from itertools import count

import torch
import torch.distributed as dist
from safetensors.torch import save_file
from torch import Tensor, nn, optim
from torch.nn.parallel import DistributedDataParallel

from benchmarks.step_overhead.task import BATCH_SIZE, OPTIMIZER, SEED, WARM_UP, Layers
from ripieno.distributed import BackupWorkers, init_process_group
from ripieno.trainers import Context, Split, keep_freed_memory, make_deterministic
from ripieno.trainers.models.model_construction import build_model
from ripieno.trainers.rng_seeding import seed_rngs
from ripieno.trainers.training.epoch_batches import get_block


class Peer:
    """A rank that uses Ripieno's data order: step s of rank r is block s·n + r of the epoch."""

    def __init__(self, rank: int, processes: int, width: int, *, is_script: bool) -> None:
        self._rank, self._processes = rank, processes
        self._context = Context(Layers(), SEED)
        with seed_rngs(SEED, torch.device("cpu")):
            self._plain = build_model(self._context.task, {"width": width})
        with seed_rngs(SEED, torch.device("cpu")):
            model = build_model(self._context.task, {"width": width})
        self._optimizer = optim.SGD(model.parameters(), **OPTIMIZER)
        self._ddp: BackupWorkers | DistributedDataParallel
        if is_script:
            self._ddp = BackupWorkers(model, self._optimizer, quorum="full")
        else:
            self._ddp = DistributedDataParallel(model, gradient_as_bucket_view=True)
        self._blocks = count(rank, processes)

    def compute(self, steps: int) -> None:
        """Run only forward and backward passes, while the other processes do the same."""
        for step in range(steps):
            self._plain.zero_grad()
            self._backward(self._plain, step * self._processes + self._rank)

    def ddp(self, steps: int) -> None:
        for _ in range(steps):
            self._optimizer.zero_grad()
            self._backward(self._ddp, next(self._blocks))
            self._optimizer.step()

    def save(self, file: str) -> None:
        save_file(self._ddp.module.state_dict(), file)

    def _backward(self, module: nn.Module, block: int) -> None:
        indices = get_block(self._context.order(0), block, BATCH_SIZE)
        loss = self._context.task.loss(module, self._context.batch(Split.TRAIN, indices))
        assert isinstance(loss, Tensor)
        torch.autograd.backward(loss)
        loss.item()


def serve(argument: str) -> None:
    """Run a rank, given the JSON list [rank, processes, width, store, is_script]."""
    rank, processes, width, store, is_script = json.loads(argument)
    keep_freed_memory()
    make_deterministic(threads=1)
    if is_script:
        os.environ["RANK"] = str(rank)
        init_process_group()
    else:
        dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=processes)
    peer = Peer(rank, processes, width, is_script=is_script)
    windows = {"compute": peer.compute, "ddp": peer.ddp}
    taken_s = 0.0
    for line in sys.stdin:
        command, argument = line.split()
        if command == "weights":
            if rank == 0:
                peer.save(argument)
        else:
            windows[command](WARM_UP)
            dist.barrier()
            started_s = time.perf_counter()
            windows[command](int(argument))
            dist.barrier()
            taken_s = time.perf_counter() - started_s
        if rank == 0:
            print(taken_s, flush=True)
    dist.destroy_process_group()
