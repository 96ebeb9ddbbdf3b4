"""An MLP on the bundled digits, split into an encoder and a head."""

from collections import OrderedDict
from typing import Any

from torch import nn
from torch.utils.data import Dataset

from ripieno import Split, Task
from ripieno.data import digits


class Digits(Task):
    def model(self) -> nn.Module:
        encoder = nn.Sequential(nn.Flatten(), nn.Linear(64, 32), nn.ReLU())
        return nn.Sequential(OrderedDict(encoder=encoder, head=nn.Linear(32, 10)))

    def data(self, split: Split) -> Dataset[Any]:
        return digits(split)
