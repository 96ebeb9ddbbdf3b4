"""A small CNN for MNIST-1D, a generated dataset of ten kinds of noisy signals."""

from typing import Any

from torch import nn
from torch.utils.data import Dataset

from ripieno import Split, Task
from ripieno.data import mnist1d


class Signals(Task):
    """Ten-class classification. The loss is cross entropy, and the metrics are accuracy and loss."""

    def model(self, width: int = 16, kernel: int = 5) -> nn.Module:
        """Build a CNN with `width` channels, whose convolutions have an odd size `kernel`."""
        return nn.Sequential(  # [B, 1, 40]
            nn.Conv1d(1, width, kernel, padding=kernel // 2),
            nn.GroupNorm(1, width),
            nn.ReLU(),
            nn.Conv1d(width, width, kernel, stride=2, padding=kernel // 2),
            nn.GroupNorm(1, width),
            nn.ReLU(),
            nn.Conv1d(width, width, kernel, padding=kernel // 2),
            nn.GroupNorm(1, width),
            nn.ReLU(),
            nn.AdaptiveAvgPool1d(1),
            nn.Flatten(),
            nn.Linear(width, 10),
        )

    def data(self, split: Split) -> Dataset[Any]:
        return mnist1d(split)
