"""The digests by which a restarted script notices other samples, as after a split without a seed."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import PurePath
from typing import Any
from zlib import crc32

import numpy as np
from torch import Tensor
from torch.utils.data import Subset

from ripieno.orchestrator.scripts.loading.data_order import compute_digest, count_batches

ROWS = 16
ITEMS = 8  # of a row
MAX_COLUMNS = 64


def describe_samples(loader: Any) -> dict[str, int]:
    """Return the data set's size, and digests of a few stored rows. None is loaded, which could augment it."""
    dataset = getattr(loader, "dataset", None)
    digests = {"size": count_batches(dataset)}
    while isinstance(dataset, Subset):
        digests[f"subset {len(digests)}"] = crc32(np.asarray(dataset.indices).tobytes())
        dataset = dataset.dataset
    with suppress(Exception):  # a data set can hold anything
        for name, rows in _list_columns("rows", dataset, count_batches(dataset), 0):
            if "cache" not in name.lower():
                for number, row in enumerate(rows):
                    digests.update(_digest_fields(f"{name}.{number}", row, 0))
    return digests


def has_other_samples(first: Mapping[str, int], second: Mapping[str, int]) -> bool:
    """Compare two descriptions. Reading a sample may add, remove or convert fields, so only common ones count."""
    return any(second.get(name, digest) != digest for name, digest in first.items())


def _list_columns(name: str, value: Any, size: int, depth: int) -> Iterator[tuple[str, list[Any]]]:
    """Yield some rows of each container that has one for every sample."""
    package = type(value).__module__.partition(".")[0]
    indices = list(range(0, size, size // ROWS + 1))
    is_table = type(value) in (list, tuple, np.ndarray, Tensor) or package in ("datasets", "pandas")
    if is_table and size and count_batches(value) == size:
        if package == "datasets":
            yield name, value.with_format("arrow")[indices].to_pylist()
        elif package == "pandas":
            yield name, value.iloc[indices].to_numpy().tolist()
        else:
            yield name, [value[index] for index in indices]
    elif depth < 3:
        parts = value if isinstance(value, dict | tuple) else getattr(value, "__dict__", {})
        if len(parts) <= MAX_COLUMNS:
            for key, part in enumerate(parts) if isinstance(parts, tuple) else parts.items():
                yield from _list_columns(f"{name}.{key}", part, size, depth + 1)


def _digest_fields(name: str, value: Any, depth: int) -> Iterator[tuple[str, int]]:
    """Leave out what may differ between nodes: a file's folder, and a number's last digits."""
    name = f"{name} {type(value).__name__}"
    if isinstance(value, Tensor | np.ndarray | np.generic):
        value = value.reshape(-1)[:ITEMS].tolist()
    if isinstance(value, dict | list | tuple) and depth < 2:
        for key, item in islice(value.items() if isinstance(value, dict) else enumerate(value), ITEMS):
            yield from _digest_fields(f"{name}.{key}", item, depth + 1)
    elif isinstance(value, float):
        yield name, compute_digest(f"{value:.1e}")
    elif isinstance(value, int | str | PurePath):
        yield name, compute_digest(str(value).rpartition("/")[2])
