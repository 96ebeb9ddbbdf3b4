"""The federation as a Ripieno task."""

from __future__ import annotations

import model_and_data
from torch import nn
from torch.utils.data import TensorDataset

from ripieno import Split, Task


class Problem(Task):
    def model(self, name: str = "mlp") -> nn.Module:
        net: nn.Module = model_and_data.model(name)
        return net

    def data(self, split: Split) -> TensorDataset:
        images, labels = model_and_data.data("train" if split is Split.TRAIN else "t10k")
        half = len(images) // 2
        if split is Split.VALIDATION:
            return TensorDataset(images[:half], labels[:half])
        return TensorDataset(images, labels) if split is Split.TRAIN else TensorDataset(images[half:], labels[half:])
