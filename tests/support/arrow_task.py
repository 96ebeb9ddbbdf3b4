"""The data of `digits_task`, read as bytes from Arrow files."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
from torch import Tensor
from torch.utils.data import Dataset

from ripieno.trainers import Split
from ripieno.trainers.data import ArrowData
from tests.support import digits_task


def write_digits(folder: Path) -> None:
    """Write <split>.parquet with the columns image (64 bytes per row) and label."""
    for split in Split:
        images, labels = digits_task.Digits().data(split).tensors  # type: ignore[attr-defined]
        pixels = pa.FixedSizeListArray.from_arrays(pa.array((images * 16).byte().numpy().ravel()), 64)
        pq.write_table(pa.table({"image": pixels, "label": labels.numpy()}), folder / f"{split}.parquet")


class Digits(digits_task.Digits):
    """The test sets `folder` to the output of `write_digits`."""

    folder: Path

    def data(self, split: Split) -> Dataset[Any]:
        return ArrowData(self.folder / f"{split}.parquet", ("image", "label"), as_floats, cache=self.folder / "cache")


def as_floats(images: Tensor, labels: Tensor) -> tuple[Tensor, Tensor]:
    return images / 16, labels
