"""A classifier for the rows of a CSV file. To use your own file, change the first four constants."""

from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import Subset

from ripieno import Split, Task
from ripieno.data import ArrowData

FILE = Path(__file__).with_name("data.csv")
LABEL = "diagnosis"
IGNORED = ["id"]  # every other column is an input, and must hold numbers
ENCODING = "utf-8-sig"

FEATURES = [name for name in ArrowData.read_column_names(FILE, encoding=ENCODING) if name not in (LABEL, *IGNORED)]
FIFTHS = {Split.TRAIN: [0, 1, 2], Split.VALIDATION: [3], Split.TEST: [4]}


class MyTask(Task):
    """Uses cross-entropy loss and accuracy unless you override `loss` and `metrics`."""

    def model(self, width: int = 16) -> nn.Module:
        """Build the model. A spec can set or search each argument, here as `model.width`."""
        return nn.Sequential(nn.Linear(len(FEATURES), width), nn.ReLU(), nn.Linear(width, len(read_classes())))

    def data(self, split: Split) -> Subset[Any]:
        """Return a split's rows, standardized by the training rows. The model is saved with that transform."""
        raw = ArrowData(FILE, [FEATURES], encoding=ENCODING)
        (train,) = raw.batch_of(torch.tensor(choose_rows(len(raw), Split.TRAIN)))
        mean, std = train.mean(0), train.std(0)
        std[std == 0] = 1
        table = ArrowData(
            FILE, [FEATURES, LABEL], lambda x, y: ((x - mean) / std, y), classes=read_classes(), encoding=ENCODING
        )
        return Subset(table, choose_rows(len(table), split))


def read_classes() -> list[Any]:
    column = ArrowData(FILE, [LABEL], encoding=ENCODING)
    (labels,) = column.batch_of(torch.arange(len(column)))
    return sorted(set(labels.tolist() if torch.is_tensor(labels) else labels))


def choose_rows(count: int, split: Split) -> list[int]:
    """Return the rows of a split, which are random but the same in every process."""
    rows = torch.randperm(count, generator=torch.Generator().manual_seed(0)).tolist()
    return [row for place, row in enumerate(rows) if place % 5 in FIFTHS[split]]
