"""A CNN for Fashion-MNIST, or for the signals of MNIST-1D where Fashion-MNIST is not installed."""

import os
from pathlib import Path
from typing import Any

from torch import nn
from torch.utils.data import Dataset

from ripieno import Split, Task
from ripieno.data import fashion_mnist, mnist1d

ACTIVATIONS = {"relu": nn.ReLU, "gelu": nn.GELU, "silu": nn.SiLU, "tanh": nn.Tanh}


class FashionMnist(Task):
    """Images, or signals, in ten classes; copy this file, and change the two methods into yours.

    `model` makes a new model from arguments that the spec sets under `train.model`; the seed is set for you.
    `data` returns any map-style torch Dataset, the same on every machine.
    The loss is cross entropy and the metrics are accuracy and loss, unless you define `loss` and `metrics` too.

    folder: holds Fashion-MNIST's four IDX files; Debian's package dataset-fashion-mnist puts them here. Without them
    the task is MNIST-1D, made by its recipe. For another folder, set FASHION_MNIST, or `folder` in a subclass.
    """

    folder = Path(os.environ.get("FASHION_MNIST", "/usr/share/datasets/fashion-mnist"))

    def model(self, width: int = 32, activation: str = "relu") -> nn.Module:
        """Two or three convolutions and two layers, for 28x28 images or for signals of 40.

        GroupNorm, unlike BatchNorm, sees one sample at a time, so that n gradients add up to one large batch's.

        Args:
            width: channels of the first convolution, >= 1; those after it have twice as many.
            activation: a key of ACTIVATIONS.
        """
        act = ACTIVATIONS[activation]
        return cnn(width, act) if self._installed else cnn_1d(width, act)

    def data(self, split: Split) -> Dataset[Any]:
        return fashion_mnist(split, self.folder) if self._installed else mnist1d(split)

    @property
    def _installed(self) -> bool:
        return self.folder.is_dir()


def cnn(width: int, act: type[nn.Module]) -> nn.Module:
    """422,346 parameters for width 32. Cost: a gradient of 64 images takes 6 ms on one core."""
    return nn.Sequential(  # [B, 1, 28, 28]
        nn.Conv2d(1, width, kernel_size=5, stride=2, padding=2),
        nn.GroupNorm(1, width),
        act(),
        nn.Conv2d(width, 2 * width, kernel_size=3, stride=2, padding=1),
        nn.GroupNorm(1, 2 * width),
        act(),
        nn.Flatten(),  # [B, 2 width · 7²]
        nn.Linear(2 * width * 7**2, 128),
        act(),
        nn.Linear(128, 10),
    )


def cnn_1d(width: int, act: type[nn.Module]) -> nn.Module:
    """196,618 parameters for width 32. Cost: a gradient of 64 signals takes 6 ms on one core."""
    return nn.Sequential(  # [B, 1, 40]
        nn.Conv1d(1, width, kernel_size=5, padding=2),
        nn.GroupNorm(1, width),
        act(),
        nn.Conv1d(width, 2 * width, kernel_size=5, padding=2),
        nn.GroupNorm(1, 2 * width),
        act(),
        nn.Conv1d(2 * width, 2 * width, kernel_size=5, stride=2, padding=2),
        nn.GroupNorm(1, 2 * width),
        act(),
        nn.Flatten(),  # [B, 2 width · 20]
        nn.Linear(2 * width * 20, 128),
        act(),
        nn.Linear(128, 10),
    )
