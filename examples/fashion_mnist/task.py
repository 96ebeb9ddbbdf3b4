"""A CNN for Fashion-MNIST, or for MNIST-1D if Fashion-MNIST is not installed."""

import os
from pathlib import Path
from typing import Any

from torch import nn
from torch.utils.data import Dataset

from ripieno import Split, Task
from ripieno.data import fashion_mnist, mnist1d

ACTIVATIONS = {"relu": nn.ReLU, "gelu": nn.GELU, "silu": nn.SiLU, "tanh": nn.Tanh}


class FashionMnist(Task):
    """Ten-class classification. To write your own task, copy this file and change `model` and `data`.

    `model` builds a new model from the arguments in the spec's `train.model`. The seed is set for you.
    `data` returns a map-style torch Dataset, which must be the same on every machine.
    The loss is cross entropy and the metrics are accuracy and loss, unless you also define `loss` and `metrics`.

    Attributes:
        folder: Folder with Fashion-MNIST's four IDX files, by default that of Debian's dataset-fashion-mnist. Set
            FASHION_MNIST to change it. If it is missing, MNIST-1D is generated instead.
    """

    folder = Path(os.environ.get("FASHION_MNIST", "/usr/share/datasets/fashion-mnist"))

    def model(self, width: int = 32, activation: str = "relu") -> nn.Module:
        """Build a CNN for 28x28 images, or for MNIST-1D signals of length 40.

        With GroupNorm, unlike BatchNorm, the mean of the workers' gradients equals the gradient of one large batch.

        Args:
            width: Channels of the first convolution. Later ones have twice as many.
            activation: A key of `ACTIVATIONS`.
        """
        act = ACTIVATIONS[activation]
        return cnn(width, act) if self._installed else cnn_1d(width, act)

    def data(self, split: Split) -> Dataset[Any]:
        return fashion_mnist(split, self.folder) if self._installed else mnist1d(split)

    @property
    def _installed(self) -> bool:
        return self.folder.is_dir()


def cnn(width: int, act: type[nn.Module]) -> nn.Module:
    """Build the CNN for images, with 422,346 parameters at width 32."""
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
    """Build the CNN for signals, with 196,618 parameters at width 32."""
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
