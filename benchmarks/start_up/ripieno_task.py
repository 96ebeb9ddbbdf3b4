"""The problem as a task. It is copied into a project folder together with `model_and_data.py`."""

from __future__ import annotations

from typing import Any

import model_and_data
from torch import nn
from torch.utils.data import Dataset, TensorDataset

from ripieno import Split, Task


class Problem(Task):
    def model(self) -> nn.Module:
        net: nn.Module = model_and_data.model()
        return net

    def data(self, split: Split) -> Dataset[Any]:
        return TensorDataset(*model_and_data.data(model_and_data.SAMPLES if split is Split.TRAIN else 256))
