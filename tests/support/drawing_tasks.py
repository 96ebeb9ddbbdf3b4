"""Tasks for sites that write down what they draw, and where. Each process appends to `folder`/draws."""

import json
import random
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

from ripieno import Task

SAMPLES = 40


def note(folder, place, *values):
    with (folder / "draws").open("a") as file:
        file.write(json.dumps([place, values]) + "\n")


def draw(folder, place):
    note(folder, place, torch.rand((), dtype=torch.float64).item(), np.random.rand(), random.random())


def take_draws(folder):
    """Return the values of each place since the last call."""
    found = {}
    for place, values in map(json.loads, (folder / "draws").read_text().splitlines()):
        found.setdefault(place, []).extend(values)
    (folder / "draws").unlink()
    return found


class Augmented(Dataset):
    def __init__(self, folder):
        self.folder = folder

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        draw(self.folder, "transform")
        return torch.tensor([index / SAMPLES]), index % 2


class Drawing(Task):
    folder = Path("/nowhere")

    def model(self):
        model = nn.Sequential(nn.Linear(1, 4).requires_grad_(False), nn.Linear(4, 2))  # must equal the server's
        torch.manual_seed(0)
        return model

    def data(self, split):
        draw(self.folder, "data")
        return Augmented(self.folder)

    def loss(self, model, batch):
        draw(self.folder, "loss")
        note(self.folder, "samples", *(batch[0].flatten() * SAMPLES).round().tolist())
        return super().loss(model, batch)


class Ordered(Drawing):
    def order(self, dataset, samples):
        draw(self.folder, "order")
        return super().order(dataset, samples)


class Hooked(Drawing):
    def after_step(self, model, step):
        draw(self.folder, "hook")


class OwnLoop(Drawing):
    def fit_client(self, model, data):
        draw(self.folder, "fit")
        for batch in DataLoader(data, 10, shuffle=True, num_workers=1):
            self.loss(model, batch)
        return model.state_dict(), len(data), {}

    def evaluate_client(self, model, data):
        draw(self.folder, "evaluate")
        return len(data), {}
