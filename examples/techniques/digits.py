"""The baseline task that the other examples subclass: an MLP on scikit-learn's digits."""

import torch
from torch import Tensor, nn

from ripieno import Split, Task
from ripieno.data import digits


def load_digits(split: Split) -> tuple[Tensor, Tensor]:
    """Return all images [N, 1, 8, 8] and labels [N] of a split."""
    data = digits(split)
    return data.batch_of(torch.arange(len(data)))


class Digits(Task):
    def model(self, width: int = 64):
        return nn.Sequential(nn.Flatten(), nn.Linear(64, width), nn.ReLU(), nn.Linear(width, 10))

    def data(self, split: Split):
        return digits(split)
