"""Detection of samples that two datasets share."""

from __future__ import annotations

import time
from hashlib import sha256
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves
from torch.utils.data import Dataset

from ripieno.trainers.data.batch_collation import load_samples

MAX_COMPARED = 2000
"""Number of evenly spaced samples of the other dataset that are compared."""

DUPLICATE_TOLERANCE = 0.1
"""Tolerated fraction of duplicates; most image collections have a few."""

TIME_LIMIT_S = 1.0
"""Time limit for loading those samples, so that slow decoding does not delay the run."""


def datasets_overlap(probed: Dataset[Any], indices: Tensor, other: Dataset[Any], size: int) -> bool:
    """Return True if more samples at `indices` (int64 [N]) occur in `other` (of `size` >= 1) than chance explains.

    Returns False if the check is inconclusive: `other` has many duplicates itself, or loading is random or slow.
    Cost: about one second.
    """
    looked_at = torch.linspace(0, size - 1, min(size, MAX_COMPARED)).long()
    if min(_time_read(other, one) for one in looked_at[:10].split(1)) * len(looked_at) > TIME_LIMIT_S:
        return False
    marks = _hash_samples(other, looked_at)
    known = set(marks)
    if len(known) < (1 - DUPLICATE_TOLERANCE) * len(marks):
        return False
    found = sum(mark in known for mark in _hash_samples(probed, indices))
    return found > max(1.0, DUPLICATE_TOLERANCE * len(indices) * len(marks) / size)


def _time_read(dataset: Dataset[Any], indices: Tensor) -> float:
    started_s = time.perf_counter()
    load_samples(dataset, indices)
    return time.perf_counter() - started_s


def _hash_samples(dataset: Dataset[Any], indices: Tensor) -> list[bytes]:
    """Hash each sample."""
    return [sha256(b"".join(map(_to_bytes, tree_leaves(sample)))).digest() for sample in load_samples(dataset, indices)]


def _to_bytes(leaf: Any) -> bytes:
    if isinstance(leaf, Tensor):
        return leaf.cpu().contiguous().reshape(-1).view(torch.uint8).numpy().tobytes()
    return repr(leaf).encode()
