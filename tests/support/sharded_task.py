"""The digits of `digits_task` as a stream in twelve parts, and the same in memory."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from torch import Tensor
from torch.utils.data import Dataset, IterableDataset, TensorDataset

from ripieno.trainers import Split
from ripieno.trainers.data import Shards
from tests.support import digits_task

SIZE = 100


class Part(IterableDataset[Any]):
    """A range of samples from `start` on, read as a stream."""

    def __init__(self, whole: TensorDataset, start: int) -> None:
        self.whole, self.start = whole, start

    def __iter__(self) -> Iterator[Any]:
        return (self.whole[index] for index in range(self.start, len(self.whole)))


class Digits(digits_task.Digits):
    def data(self, split: Split) -> Dataset[Any]:
        whole: Any = super().data(split)
        if split is not Split.TRAIN:
            return whole  # type: ignore[no-any-return]
        return Shards(range(0, len(whole), SIZE), lambda start: Part(whole, start), SIZE, truncate=True)


class InMemory(digits_task.Digits):
    """The same samples in memory, in the sharded dataset's order."""

    def order(self, data: Dataset[Any], samples: Tensor) -> Tensor:
        return Shards(range(0, len(samples), SIZE), iter, SIZE).shuffled(samples)
