"""Comparison of datasets: a fingerprint of the samples and their order, and detection of shared samples."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator, Mapping
from hashlib import sha256
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves
from torch.utils.data import Dataset

from ripieno.trainers.data.batch_collation import CPU, load_samples
from ripieno.trainers.rng_seeding import derive_seed, seed_rngs

ADDRESS = re.compile(r" at 0x\w+")  # memory address in a default repr
SAMPLES = 4  # includes the first and the last
MAX_COMPARED = 2000
"""Number of evenly spaced samples of the other dataset that are compared."""

DUPLICATE_TOLERANCE = 0.1
"""Tolerated fraction of duplicates; most image collections have a few."""

TIME_LIMIT_S = 1.0
"""Time limit for loading those samples, so that slow decoding does not delay the run."""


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


def datasets_overlap(probed: Dataset[Any], indices: Tensor, other: Dataset[Any], size: int) -> bool:
    """Return True if more samples at `indices` (int64 [N]) occur in `other` (of `size` >= 1) than chance explains.

    Returns False if the check is inconclusive: `other` has many duplicates itself, or loading is random or slow.
    Cost: about one second.
    """
    probes = torch.linspace(0, size - 1, min(size, MAX_COMPARED)).long()
    if min(_time_read(other, index) for index in probes[:10].split(1)) * len(probes) > TIME_LIMIT_S:
        return False
    marks = _hash_samples(other, probes)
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
