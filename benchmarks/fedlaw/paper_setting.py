"""The Fashion-MNIST MLP of FedLAW's authors, with their division of the data. See paper_setting.yaml."""

from __future__ import annotations

import os
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from ripieno import Split, Task
from ripieno.trainers.data.fashion_mnist import read_idx

FOLDER = Path(os.environ.get("FASHION_MNIST", "/usr/share/datasets/fashion-mnist"))
TRAINING_IMAGES = 42_000  # the authors' clients hold out 30% of the 60,000
PROXY_IMAGES_PER_CLASS = 20


class PaperSetting(Task):
    """The validation split is the proxy set: 200 of the test images. The test split is the other 9,800."""

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(784, 200), nn.ReLU(), nn.Linear(200, 200), nn.ReLU(), nn.Linear(200, 10))

    def data(self, split: Split) -> TensorDataset:
        prefix = "train" if split is Split.TRAIN else "t10k"
        pixels = torch.as_tensor(read_idx(FOLDER / f"{prefix}-images-idx3-ubyte.gz", dimensions=3))
        labels = torch.as_tensor(read_idx(FOLDER / f"{prefix}-labels-idx1-ubyte.gz", dimensions=1)).long()
        chosen = _select_images(split, labels)
        return TensorDataset(pixels[chosen].flatten(1) / 255, labels[chosen])


def _select_images(split: Split, labels: Tensor) -> Tensor:
    if split is Split.TRAIN:
        return torch.arange(TRAINING_IMAGES)
    is_proxy = torch.zeros(len(labels), dtype=torch.bool)
    for label in labels.unique():
        is_proxy[(labels == label).nonzero()[:PROXY_IMAGES_PER_CLASS]] = True
    return is_proxy if split is Split.VALIDATION else ~is_proxy
