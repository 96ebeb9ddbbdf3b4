"""Digests of a dataset's samples, within a budget."""

from __future__ import annotations

import hashlib
import os
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import PurePath
from typing import Any

import torch
from torch.utils.data import Subset, TensorDataset

from ripieno.trainers.data.batch_collation import CPU, load_batch, load_samples
from ripieno.trainers.data.dataset_comparison import MAX_DEPTH, encode_content
from ripieno.trainers.data.sharded_dataset import count_random_access
from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.rng_seeding import seed_shared_rngs

PROBED_SAMPLES = 64
BATCH_SAMPLES = 256
BUDGET_BYTES = 1 << 30
BUDGET_S = 5.0
MAX_SCHEME = 12


def hash_some_samples(data: Any) -> tuple[str, int, int]:
    """Return the SHA-256 of evenly spaced samples, their number and their bytes. Only a first shard is read."""
    among = count_random_access(data)
    count = min(among, PROBED_SAMPLES)
    digest = hashlib.sha256(str(len(data)).encode())
    size_bytes = 0
    with seed_shared_rngs(0, CPU):
        for number in range(count):
            for part in encode_content(load_samples(data, torch.tensor([among * number // count]))):
                digest.update(part)
                size_bytes += len(part)
    return digest.hexdigest(), count, size_bytes


def names_files(data: Any) -> bool:
    """Return whether a dataset's first sample has the path of a file, which the task may open later."""
    with seed_shared_rngs(0, CPU):
        return len(data) > 0 and _has_path(load_samples(data, torch.tensor([0])))


def _has_path(value: Any, depth: int = 0) -> bool:
    if isinstance(value, str | PurePath):
        return os.path.isfile(value) or "://" in str(value)[:MAX_SCHEME].partition(" ")[0]  # noqa: PTH113 - any text
    if isinstance(value, Mapping):
        value = list(value.values())
    return depth < MAX_DEPTH and isinstance(value, list | tuple) and any(_has_path(item, depth + 1) for item in value)


def hash_all_samples(data: Any, budget_s: float) -> str:
    """Return the SHA-256 of all samples, or "" as soon as they are expected to take longer than `budget_s`."""
    count = len(data)
    digest = hashlib.sha256(str(count).encode())
    started_s = time.monotonic()
    with seed_shared_rngs(0, CPU):
        for start in range(0, count, BATCH_SAMPLES):
            elapsed_s = time.monotonic() - started_s
            if start and elapsed_s > budget_s * max(0.2, start / count):
                return ""
            for part in encode_content(_load(data, torch.arange(start, min(count, start + BATCH_SAMPLES)))):
                digest.update(part)
    return digest.hexdigest()


def _load(data: Any, indices: torch.Tensor) -> Any:
    if type(data) is Subset:
        return _load(data.dataset, torch.tensor([int(data.indices[index]) for index in indices.tolist()]))
    if hasattr(data, "batch_of") or type(data) is TensorDataset:
        with suppress(DataInvalid):  # rows of different lengths
            return load_batch(data, indices)
    return load_samples(data, indices)
