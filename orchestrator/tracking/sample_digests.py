"""Digests of a dataset's samples, within a budget."""

from __future__ import annotations

import hashlib
import os
import time
from collections.abc import Iterator, Mapping, Set
from contextlib import suppress
from dataclasses import fields, is_dataclass
from pathlib import PurePath
from typing import Any

import numpy as np
import torch
from torch.utils.data import Subset, TensorDataset

from ripieno.trainers.data.batch_collation import CPU, load_batch, load_samples
from ripieno.trainers.data.dataset_comparison import ADDRESS
from ripieno.trainers.data.sharded_dataset import count_random_access
from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.rng_seeding import seed_shared_rngs

PROBED_SAMPLES = 64
BATCH_SAMPLES = 256
BUDGET_BYTES = 1 << 30
BUDGET_S = 5.0
MAX_SCHEME = 12
MAX_DEPTH = 8  # of objects within a sample, which may refer to each other


def hash_some_samples(data: Any) -> tuple[str, int, int]:
    """Return the SHA-256 of evenly spaced samples, their number and their bytes. Only a first shard is read."""
    among = count_random_access(data)
    count = min(among, PROBED_SAMPLES)
    digest = hashlib.sha256(str(len(data)).encode())
    size_bytes = 0
    with seed_shared_rngs(0, CPU):
        for number in range(count):
            for part in _encode(load_samples(data, torch.tensor([among * number // count]))):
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
            for part in _encode(_load(data, torch.arange(start, min(count, start + BATCH_SAMPLES)))):
                digest.update(part)
    return digest.hexdigest()


def _load(data: Any, indices: torch.Tensor) -> Any:
    if type(data) is Subset:
        return _load(data.dataset, torch.tensor([int(data.indices[index]) for index in indices.tolist()]))
    if hasattr(data, "batch_of") or type(data) is TensorDataset:
        with suppress(DataInvalid):  # rows of different lengths
            return load_batch(data, indices)
    return load_samples(data, indices)


def _encode(value: Any, depth: int = 0) -> Iterator[bytes]:
    """Yield a value's content. The `repr` of an array or an image has only a part of it."""
    if value is None or isinstance(value, str | bytes | int | float):
        yield f"{value!r},".encode()
    elif isinstance(value, torch.Tensor):
        yield f"{value.dtype}{list(value.shape)}".encode()
        dense = value.detach().cpu().to_dense().reshape(-1).clone(memory_format=torch.contiguous_format)
        yield dense.view(torch.uint8).numpy().tobytes()
    elif isinstance(value, list | tuple):
        yield b"["
        for item in value:
            yield from _encode(item, depth)
        yield b"]"
    elif isinstance(value, Mapping):
        yield from _encode(list(value.items()), depth)
    elif isinstance(value, Set):
        yield from _encode(sorted(value, key=repr), depth)
    elif hasattr(value, "__array__") or hasattr(value, "__array_interface__"):
        array = np.asarray(value)
        yield f"{array.dtype}{list(array.shape)}".encode()
        yield from _encode(array.tolist(), depth) if array.dtype.hasobject else [array.tobytes()]
    elif depth < MAX_DEPTH and is_dataclass(value):
        yield from _encode([getattr(value, field.name) for field in fields(value)], depth + 1)
    elif depth < MAX_DEPTH and not callable(value) and getattr(value, "__dict__", None):
        yield from _encode(vars(value), depth + 1)
    else:
        yield ADDRESS.sub("", repr(value)).encode()
