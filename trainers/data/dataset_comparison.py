"""Comparison of datasets: a fingerprint of the samples and their order, and their content as bytes."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Set
from dataclasses import fields, is_dataclass
from hashlib import sha256
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ripieno.trainers.data.batch_collation import CPU
from ripieno.trainers.rng_seeding import derive_seed, seed_rngs

ADDRESS = re.compile(r" at 0x\w+")  # memory address in a default repr
SAMPLES = 4  # includes the first and the last
MAX_DEPTH = 8  # of objects within a sample, which may refer to each other


def fingerprint_dataset(load_batch: Callable[[Tensor], Any], samples: int, seed: int, within: int = 0) -> float | None:
    """Compute a non-negative fingerprint of the sample count and a few samples; None if loading is nondeterministic.

    Integers and strings are hashed exactly. Floats enter as weighted sums of magnitudes, so rounding differences
    between machines change the result by only about 1e-6, relatively.

    Args:
        load_batch: Loads the samples at the given indices.
        seed: Seeds the global generators while loading.
        within: Choose samples among the first `within` only; 0 means all.
    Cost: loads a few samples twice.
    """
    among = within or samples
    chosen = torch.linspace(0, among - 1, min(SAMPLES, among)).long()
    parts = []
    for _ in range(2):
        with seed_rngs(derive_seed(seed, "likeness", 0), CPU):
            parts.append(fingerprint_batch(samples, load_batch(chosen)))
    return parts[0] if parts[0] == parts[1] else None


def fingerprint_batch(samples: int, batch: Any) -> float:
    """Compute a non-negative fingerprint of a batch."""
    digest, total = sha256(str(samples).encode()), 0.0
    for leaf in _iterate_leaves(batch):
        if isinstance(leaf, Tensor) and (leaf.is_floating_point() or leaf.is_complex()):
            digest.update(str(list(leaf.shape)).encode())
            values = (torch.view_as_real(leaf) if leaf.is_complex() else leaf).cpu().double().flatten()
            values = values.nan_to_num(0.0, 0.0, 0.0)
            # pseudo-random weights
            weights = 1 + (torch.arange(len(values)) * 2_654_435_761 % 65_536).double() / 65_536
            total += float((values.abs() + values.clamp(min=0)) @ weights)
        elif isinstance(leaf, Tensor):
            digest.update(str((list(leaf.shape), leaf.flatten().tolist())).encode())
        else:
            digest.update(ADDRESS.sub("", repr(leaf)).encode())
    return (1 + total) * (1 + int.from_bytes(digest.digest()[:4], "big"))


def _iterate_leaves(batch: Any) -> Iterator[Any]:
    if isinstance(batch, Mapping):
        for name in batch:
            yield str(name)
            yield from _iterate_leaves(batch[name])
    elif isinstance(batch, list | tuple):
        for item in batch:
            yield from _iterate_leaves(item)
    else:
        yield batch


def encode_content(value: Any, depth: int = 0) -> Iterator[bytes]:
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
            yield from encode_content(item, depth)
        yield b"]"
    elif isinstance(value, Mapping):
        yield from encode_content(list(value.items()), depth)
    elif isinstance(value, Set):
        yield from encode_content(sorted(value, key=repr), depth)
    elif hasattr(value, "__array__") or hasattr(value, "__array_interface__"):
        array = np.asarray(value)
        yield f"{array.dtype}{list(array.shape)}".encode()
        yield from encode_content(array.tolist(), depth) if array.dtype.hasobject else [array.tobytes()]
    elif depth < MAX_DEPTH and is_dataclass(value):
        yield from encode_content([getattr(value, field.name) for field in fields(value)], depth + 1)
    elif depth < MAX_DEPTH and not callable(value) and getattr(value, "__dict__", None):
        yield from encode_content(vars(value), depth + 1)
    else:
        yield ADDRESS.sub("", repr(value)).encode()
