"""A small task, since this benchmark measures accuracy and not speed."""

from typing import Any

from torch import nn
from torch.utils.data import Dataset

from examples.fashion_mnist.task import FashionMnist
from ripieno import Split, Task
from ripieno.data import fashion_mnist


class MLP(Task):
    """An MLP with 101,770 parameters."""

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Flatten(), nn.Linear(28 * 28, 128), nn.ReLU(), nn.Linear(128, 10))

    def data(self, split: Split) -> Dataset[Any]:
        return fashion_mnist(split, FashionMnist.folder)
