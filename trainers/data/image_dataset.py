"""An in-memory dataset of labeled grayscale images, normalized on access."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor
from torch.utils.data import Dataset


@dataclass(frozen=True, slots=True, eq=False)
class Images(Dataset[tuple[Tensor, Tensor]]):
    """Pairs of a normalized float32 image [1, height, width] and an int64 label.

    Args:
        pixels: uint8 [N, height, width].
        labels: int64 [N].
        mean: Mean of the raw training pixels.
        deviation: Standard deviation of the raw training pixels.
    """

    pixels: Tensor
    labels: Tensor
    mean: float
    deviation: float

    def __len__(self) -> int:
        return len(self.labels)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        images, labels = self.batch_of(torch.tensor([range(len(self))[index]]))
        return images[0], labels[0]

    def batch_of(self, indices: Tensor) -> tuple[Tensor, Tensor]:
        """Gather and normalize a batch.

        Args:
            indices: Sample numbers from 0, int64 [B].

        Returns:
            Images [B, 1, height, width] and labels [B].
        """
        images = self.pixels.index_select(0, indices).unsqueeze(1).float().sub_(self.mean).div_(self.deviation)
        return images, self.labels.index_select(0, indices)
