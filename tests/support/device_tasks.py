"""Tasks for whole runs on the stand-in GPU. They log where their model is built and run."""

import os
import signal
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import TensorDataset

from ripieno import Split, Task

LOG = "DEVICE_TASK_LOG"
"""Environment variable: a file that gets the line "EVENT PROCESS DEVICE" for each build and forward pass."""

KILL_ENGINE = "DEVICE_TASK_KILL_ENGINE"
"""Environment variable: a file with a process id, which a worker kills in its 40th pass."""


def log(event, device):
    if file := os.environ.get(LOG):
        with Path(file).open("a") as lines:
            print(event, Path("/proc/self/comm").read_text().strip().replace(" ", "-"), device, file=lines)


class LoggedLinear(nn.Linear):
    passes = 0

    def forward(self, inputs):
        log("pass", inputs.device.type)
        LoggedLinear.passes += 1
        if LoggedLinear.passes == 40 and (file := os.environ.get(KILL_ENGINE)):
            os.kill(int(Path(file).read_text()), signal.SIGKILL)
        return super().forward(inputs)


class Dropping(Task):
    def model(self, inputs: int = 4):
        log("build", "-")
        return nn.Sequential(LoggedLinear(inputs, 8), nn.Dropout(0.5), nn.Linear(8, 3))

    def data(self, split):
        inputs = torch.randn(96, 4, generator=torch.Generator().manual_seed(list(Split).index(split)))
        return TensorDataset(inputs, inputs[:, :3].argmax(1))


class Scatter(nn.Module):
    """Sums features by index in 16 bits, as a graph network or a mixture of experts does."""

    def forward(self, inputs):
        index = torch.arange(inputs.shape[1], device=inputs.device).flip(0)
        return torch.zeros_like(inputs).bfloat16().index_add(1, index, inputs.bfloat16()).float()


class Unrepeatable(Dropping):
    """On a GPU, its passes and its hook round differently each time, and its pooling has no deterministic kernel."""

    def model(self):
        pooling = nn.Unflatten(1, (1, 4, 4)), nn.AdaptiveAvgPool2d(3), nn.Flatten()
        return nn.Sequential(LoggedLinear(4, 16), Scatter(), *pooling, nn.Linear(9, 3))

    def after_step(self, model, step):
        bias = model[0].bias
        bias.index_add_(0, torch.arange(len(bias), device=bias.device), -0.01 * bias)
