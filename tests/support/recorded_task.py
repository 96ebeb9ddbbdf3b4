"""A task that reads CSV files in the working directory, and fails on request."""

import os
from pathlib import Path

import numpy as np
import torch
from torch.utils.data import TensorDataset

from ripieno import Task
from ripieno.data import read_table

BROKEN_WIDTH = 6


def write_files():
    for name in ("train-0", "train-1", "validation", "test"):
        Path(f"{name}.csv").write_text("x,y\n" + "".join(f"{x / len(name)},{int(x > 0)}\n" for x in range(-20, 20)))


class Signs(Task):
    def model(self, width: int = 2):
        return torch.nn.Sequential(torch.nn.Linear(1, width), torch.nn.Linear(width, 2))

    def data(self, split):
        if split == "test":  # without Ripieno's readers
            x, y = np.loadtxt("test.csv", delimiter=",", skiprows=1).T.tolist()
        else:
            x, y = read_table(f"{split}*.csv").to_pydict().values()
        return TensorDataset(torch.tensor(x)[:, None], torch.tensor(y).long())

    def loss(self, model, batch):
        if Path("broken").exists() or getattr(next(model.children()), "out_features", 0) == BROKEN_WIDTH:
            raise ValueError(f"no route to https://ann:hunter2@localhost/ {os.environ.get('TEAM_KEY')}")
        return super().loss(model, batch)
