"""The task that `ripieno doctor --cluster` trains, and as a program, the same training under DDP.

Both print their measurements, which reach the doctor from any node as the run's output.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
import zlib
from collections.abc import Callable
from datetime import timedelta
from itertools import pairwise
from statistics import median
from time import perf_counter, sleep
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset

from ripieno.cluster.log_streaming import SOURCE_ENV
from ripieno.orchestrator.cli.doctor_cluster_runs import BATCH_SIZE, LEARNING_RATE, MARK, SAMPLES, SLOWDOWN, STEPS
from ripieno.orchestrator.runtime.workers.worker_process_setup import resolve_device
from ripieno.trainers.devices import get_device_name
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.task_base_class import Task

FEATURES, FATAL_STEP = 16, 5
TIMEOUT = timedelta(minutes=2)  # by default, a collective on a broken network hangs for 10 to 30 minutes


class Blocks(nn.Module):
    """An MLP of 50M parameters if `large`, else of 1M. Each sample becomes many rows, so loading takes no time."""

    steps: Tensor

    def __init__(self, large: bool, kills: bool) -> None:
        super().__init__()
        width, depth, self.rows = (2048, 12, 512) if large else (512, 4, 64)
        self.first, self.kills = nn.Linear(FEATURES, width), kills
        self.blocks = nn.ModuleList(nn.Linear(width, width) for _ in range(depth))
        if kills:
            self.register_buffer("steps", torch.tensor(0))

    def forward(self, inputs: Tensor) -> Tensor:
        hidden: Tensor = self.first(inputs.repeat(self.rows, 1))
        for block in self.blocks:
            hidden = hidden + 0.1 * block(hidden).tanh()
        return hidden.square().mean()


_started_s: list[float] = []  # of this process's training passes


class Workload(Task):
    """Worker 0 reports its step time. With `kills`, worker 1 dies once in a backward pass, during the all-reduce."""

    def model(self, large: bool = False, kills: bool = False) -> nn.Module:
        return Blocks(large, kills)

    def data(self, split: Split) -> TensorDataset:
        size = SAMPLES if split == Split.TRAIN else BATCH_SIZE
        return TensorDataset(torch.randn(size, FEATURES, generator=torch.Generator().manual_seed(0)))

    def loss(self, model: Any, batch: Any) -> Tensor:
        loss: Tensor = model(batch[0])
        worker = os.environ.get(SOURCE_ENV)
        if model.training:
            _started_s.append(perf_counter())
            if worker == "worker-0" and len(_started_s) == STEPS:
                report(step_s=find_step_s(_started_s))
            # A replacement has run fewer passes than there have been steps.
            if model.kills and int(model.steps.add_(1)) == FATAL_STEP <= len(_started_s) and worker == "worker-1":
                model.first.weight.register_hook(lambda _: os.kill(os.getpid(), signal.SIGKILL))
        return loss

    def metrics(self, model: Any, batch: Any) -> dict[str, Tensor]:
        return {"loss": model(batch[0])}


def measure_ddp(device: torch.device) -> None:
    """Report the all-reduce's bandwidth, and DDP's step time without and with a straggler."""
    dist.init_process_group(backend := dist.get_default_backend_for_device(device), timeout=TIMEOUT)
    rank, size, large = dist.get_rank(), dist.get_world_size(), backend == "nccl"
    values, inputs = torch.zeros(1 << (25 if large else 22), device=device), torch.randn(BATCH_SIZE, FEATURES)
    model = DistributedDataParallel(Blocks(large, kills=False).to(device))
    optimizer = torch.optim.SGD(model.parameters(), lr=LEARNING_RATE)

    def time_s(call: Callable[[], object], repeats: int = STEPS // 2) -> float:
        ended_s = []
        for _ in range(repeats):
            call()
            values[0].item()  # waits for the device
            ended_s.append(perf_counter())
        return find_step_s(ended_s)

    def step(delay_s: float = 0.0) -> None:
        sleep(delay_s)
        model(inputs.to(device)).backward()
        optimizer.step()
        optimizer.zero_grad()

    reduce_s, step_s = time_s(lambda: dist.all_reduce(values), 8), time_s(step)
    with model.no_sync():
        delay_s = (SLOWDOWN - 1) * time_s(step) * (rank == 1)
    straggler_s = time_s(lambda: step(delay_s))
    hosts = torch.zeros(size, dtype=torch.int64, device=device)
    hosts[rank] = zlib.crc32(socket.gethostname().encode())
    dist.all_reduce(hosts)
    if rank == 0:
        version = ".".join(map(str, torch.cuda.nccl.version())) if large else ""
        report(backend=f"{backend} {version}".strip(), device=get_device_name(device), torch=torch.__version__)
        report(hosts=len(set(hosts.tolist())), bus_bytes_per_s=2 * (1 - 1 / size) * values.nbytes / reduce_s)
        report(step_s=step_s, straggler_s=straggler_s)
    dist.destroy_process_group()


def find_step_s(times_s: list[float]) -> float:
    """Return the median interval in the second half, after the warm-up."""
    return median(later - earlier for earlier, later in pairwise(times_s[len(times_s) // 2 :]))


def report(**values: object) -> None:
    for name, value in values.items():
        print(f"{MARK}{name}={value};", flush=True)


if __name__ == "__main__":
    torch.set_num_threads(1)
    measure_ddp(resolve_device(sys.argv[1]))
