"""Generated images whose classes can be learned."""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn.functional import interpolate

CLASSES = 10


def make_generator(split: str) -> torch.Generator:
    """Return a generator that differs between splits, and not between processes."""
    return torch.Generator().manual_seed(sum(split.encode()))


def draw_images(split: str, count: int, side: int) -> tuple[Tensor, Tensor]:
    """Return images [count, 3, side, side] and their classes. An image is its class's pattern plus noise."""
    patterns = torch.randn(CLASSES, 3, 4, 4, generator=torch.Generator().manual_seed(0))
    generator = make_generator(split)
    labels = torch.randint(CLASSES, (count,), generator=generator)
    noise = torch.randn(count, 3, side, side, generator=generator)
    return interpolate(patterns, side)[labels] + noise, labels
