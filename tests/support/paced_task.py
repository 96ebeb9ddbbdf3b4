"""A small task and objective that are slow while the file named by PACE exists, so that a test can act midway."""

import os
import time
from pathlib import Path

import torch

from ripieno import Task


def pace(*_):
    if Path(os.environ.get("PACE", "/absent")).exists():
        time.sleep(0.25)


class Network(torch.nn.Sequential):
    def forward(self, inputs):
        pace()
        return super().forward(inputs)


class Paced(Task):
    def model(self):
        return Network(torch.nn.Linear(4, 16), torch.nn.ReLU(), torch.nn.Linear(16, 2))

    def data(self, split):
        inputs = torch.randn(64, 4, generator=torch.Generator().manual_seed(len(str(split))))
        return torch.utils.data.TensorDataset(inputs, (inputs[:, 0] > 0).long())


def objective(config):
    pace()
    return {"loss": config["x"] ** 2}
