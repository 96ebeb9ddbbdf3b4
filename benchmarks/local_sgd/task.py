"""A task small enough for hundreds of thousands of steps in a few minutes."""

from typing import Any

from torch import nn
from torch.utils.data import Dataset

from examples.fashion_mnist.task import FashionMnist
from ripieno import Split, Task
from ripieno.data import fashion_mnist


class MLP(Task):
    """An MLP with 25,450 parameters. Cost: 0.2 ms per step of 16 images on one core."""

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Flatten(), nn.Linear(28 * 28, 32), nn.ReLU(), nn.Linear(32, 10))

    def data(self, split: Split) -> Dataset[Any]:
        return fashion_mnist(split, FashionMnist.folder)
