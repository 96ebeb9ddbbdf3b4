"""Class-incremental learning: each training stage adds new digits, and keeps ten samples of each earlier digit."""

import torch
from torch import nn
from torch.utils.data import Subset

from ripieno import Split, Task
from ripieno.data import digits

SHOTS = 10  # exemplars per earlier digit


class First(Task):
    new = range(4)

    def model(self, width: int = 128):
        return nn.Sequential(nn.Flatten(), nn.Linear(64, width), nn.ReLU(), nn.Linear(width, 10))

    def data(self, split: Split):
        """Train on the new digits plus the kept samples. Evaluate on all digits seen so far."""
        dataset = digits(split)
        labels = torch.tensor([int(sample[1]) for sample in dataset])
        caps = [SHOTS if split is Split.TRAIN and digit < self.new[0] else None for digit in range(self.new[-1] + 1)]
        indices = [(labels == digit).nonzero()[:count, 0] for digit, count in enumerate(caps)]
        return Subset(dataset, torch.cat(indices).tolist())


class Second(First):
    new = range(4, 7)


class Third(First):
    new = range(7, 10)
