"""A balanced loop with `BackupWorkers` on an accelerator, in which one rank stays away for some steps."""

import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

from ripieno.distributed import BackupWorkers, balance, init_process_group
from ripieno.orchestrator.scripts.ranks import missed_gradients
from tests.support.own_loops import get_rank

WIDTH = 768  # enough for the all-reduce to overlap with backward
STEPS = 14
ABSENT_AFTER = 6
LAG = 4
"""The steps whose gradients fit into the memory that the ranks are made to see."""


class Net(nn.Module):
    """It has a buffer that changes, and a layer that only some steps use."""

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, 4))
        self.sometimes = nn.Linear(4, 4)
        self.register_buffer("seen", torch.zeros(()))

    def forward(self, inputs, step):
        self.seen.fill_(step)
        outputs = self.layers(inputs)
        return (self.sometimes(outputs) if step % 3 == 1 else outputs).square().mean()


def prepare(device):
    torch.manual_seed(0)
    module = Net().to(device)
    return module, torch.optim.SGD(module.parameters(), 0.05), torch.randn(STEPS * 8, 8)


def train(fault=""):
    """Two ranks with two batches per step. Rank 1 stays away, as for an evaluation, until the other has to wait."""
    if fault == "shared":
        os.environ["LOCAL_RANK"] = "0"
    if fault == "nccl":
        dist.ProcessGroupNCCL.eager_connect_single_device = _fail_as_nccl
    torch.accelerator.set_device_index(int(os.environ["LOCAL_RANK"]) % torch.accelerator.device_count())
    device = torch.accelerator.current_accelerator()
    init_process_group()
    module, optimizer, data = prepare(device)
    size_bytes = sum(parameter.nbytes for parameter in module.parameters())
    missed_gradients.find_memory_bytes = lambda: 2 * LAG * size_bytes / missed_gradients.MEMORY_SHARE
    model = BackupWorkers(module, optimizer)
    loader = DataLoader(data, 2, sampler=DistributedSampler(data, shuffle=False))
    held = None
    for step in balance(loader, model, accumulate=2):
        for batch in step:
            (model(batch.to(device), step.index) * step.weight).backward()
        optimizer.step()
        optimizer.zero_grad()
        Path(f"step-{get_rank()}-{model.step}").touch()
        if (get_rank(), model.step) == (1, ABSENT_AFTER):
            before_bytes = torch.accelerator.memory_allocated()
            ends_s = time.monotonic() + 60
            while not Path(f"step-0-{ABSENT_AFTER + LAG}").exists() and time.monotonic() < ends_s:
                time.sleep(0.05)
            time.sleep(1)
            gradients = (torch.accelerator.memory_allocated() - before_bytes) / size_bytes
            held = {"lag": len(list(Path().glob("step-0-*"))) - ABSENT_AFTER, "on device": gradients}
    weights = {name: tensor.cpu() for name, tensor in module.state_dict().items()}
    return {"weights": weights, "state": model.step, "held": held}


def recompute():
    """Return the weights of one CPU process that takes the same global batches."""
    module, optimizer, data = prepare("cpu")
    for step, batch in enumerate(data.split(8)):
        module(batch, step).backward()
        optimizer.step()
        optimizer.zero_grad()
    return module.state_dict()


def _fail_as_nccl(*_):
    raise dist.DistBackendError("NCCL error in: NCCLUtils.cpp:94\nLast error:\nError while extending /dev/shm/nccl-x")
