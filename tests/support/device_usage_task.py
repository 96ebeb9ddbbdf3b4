"""A task that records what each training step used of the stand-in device."""

from __future__ import annotations

import gc
import json
import os
from contextlib import suppress
from functools import partialmethod
from itertools import count, pairwise
from pathlib import Path

import torch
from torch import nn

from ripieno.trainers import Task
from ripieno.trainers.operations.all_reduce_replica import Replica
from tests.support import standin
from tests.support.digits_task import Digits

USAGE = "RIPIENO_TEST_USAGE"
"""Environment variable: the folder in which each process writes its totals at every forward pass in train mode."""

FAULTS = "RIPIENO_TEST_FAULTS"
"""Environment variable: a folder in which `Faulty` records its fault, so that only one process has it."""

WIDTH = 64


class Meter(nn.Module):
    def forward(self, inputs):
        if self.training and not inputs.is_cpu and USAGE in os.environ:
            gc.disable()  # memory in reference cycles must show in the peak
            with Path(os.environ[USAGE], str(os.getpid())).open("a") as file:
                print(json.dumps(vars(standin.state.total)), file=file)
            torch.accelerator.reset_peak_memory_stats()
        return inputs


class Layers(Digits):
    """An MLP with the default loss, whose number of tensors is a parameter."""

    def model(self, depth: int = 4, frozen: int = 0, norm: bool = False, width: int = WIDTH) -> nn.Module:
        layers = [nn.Linear(width if number else 64, width) for number in range(depth)]
        for layer in layers[:frozen]:
            layer.requires_grad_(False)
        blocks = [nn.Sequential(one, *([nn.BatchNorm1d(width)] if norm else []), nn.Tanh()) for one in layers]
        return nn.Sequential(Meter(), *blocks, nn.Linear(width, 10))


class Deep(nn.Module):
    def __init__(self, frozen: int) -> None:
        super().__init__()
        self.meter, self.blocks = Meter(), nn.ModuleList(nn.Linear(256, 256) for _ in range(32))
        self.blocks[:frozen].requires_grad_(False)

    def forward(self, inputs):
        hidden = self.meter(inputs).repeat(1, 4).requires_grad_()
        for block in self.blocks:
            hidden = hidden + 0.1 * block(hidden).tanh()
        return hidden


class Shardable(Digits):
    def model(self, frozen: int = 0) -> nn.Module:
        return Deep(frozen)


class Clamping(Task):
    """Modifies one weight behind autograd's back."""

    model, data = Layers.model, Layers.data

    def loss(self, model, batch):
        model[2][0].weight.data.clamp_(-0.01, 0.01)
        return nn.functional.cross_entropy(model(batch[0]), batch[1])


class Faulty(Layers):
    """In one process, a weight of the replica changes after the third optimizer step."""

    def model(self, depth: int, width: int) -> nn.Module:
        if Replica.step is _step:
            Replica.step = partialmethod(_step_and_corrupt, count(1))
        return super().model(depth, width=width)


_step = Replica.step


def _step_and_corrupt(replica, steps, *arguments):
    metrics = _step(replica, *arguments)
    if next(steps) == 3:
        with suppress(FileExistsError):
            Path(os.environ[FAULTS], "corrupted").touch(exist_ok=False)
            replica.weights["parameters"][7:8].add_(1.0)
    return metrics


def read_steps(folder: Path) -> list[standin.Usage]:
    """Return the usage between consecutive forward passes of every process, without its first three."""
    steps = []
    for file in folder.iterdir():
        totals = [json.loads(line) for line in file.read_text().splitlines()][3:]
        for before, after in pairwise(totals):
            used = {name: after[name] - before[name] for name in after} | {"peak_bytes": after["peak_bytes"]}
            steps.append(standin.Usage(**used))
    return steps
