"""The samples that two datasets have in common, found by hashes of their content."""

from __future__ import annotations

import random
from base64 import b64decode, b64encode
from bisect import bisect_right
from collections import Counter
from collections.abc import Sequence
from hashlib import blake2b
from math import log
from time import monotonic, process_time
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from ripieno.trainers.data.arrow.dataset import ArrowData
from ripieno.trainers.data.batch_collation import CPU, load_batch, load_samples
from ripieno.trainers.data.dataset_comparison import encode_content
from ripieno.trainers.data.image_dataset import Images
from ripieno.trainers.data.sharded_dataset import count_random_access
from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.rng_seeding import seed_shared_rngs

HASH_BYTES = 8
MAX_HASHED, FIRST_CHUNK, MAX_CHUNK = 16_384, 16, 256
CPU_BUDGET_S, WALL_BUDGET_S = 0.2, 2.0
"""Limits for hashing one dataset. CPU time comes first, so that a busy machine hashes as many samples."""

MIN_SHARE = 0.01
"""A smaller overlap is tolerated, because most public datasets have some."""

MANY_DUPLICATES, MIN_RARE_SHARE = 0.1, 1 / 3

MIN_EVIDENCE = 10.0
"""The log-likelihood ratio from which duplicates do not explain an overlap. It equals 4.5 standard errors."""


class SampleHashes(NamedTuple):
    """The hashes of some of a dataset's `size` samples."""

    size: int
    hashes: Sequence[bytes]

    def encode(self) -> str:
        return b64encode(b"".join(self.hashes)).decode()

    @classmethod
    def decode(cls, size: int, text: str) -> SampleHashes:
        joined = b64decode(text)
        return cls(size, [joined[start : start + HASH_BYTES] for start in range(0, len(joined), HASH_BYTES)])


def hash_random_samples(data: Any) -> SampleHashes:
    """Hash samples in a random order that depends only on their number, until a limit is reached."""
    among = count_random_access(data)
    order = random.Random(0).sample(range(among), min(among, MAX_HASHED))
    is_random = _draws_randomly(data, order)  # also loads what the first read needs
    hashes: list[bytes] = []
    cpu_end_s, wall_end_s = process_time() + CPU_BUDGET_S, monotonic() + WALL_BUDGET_S
    while len(hashes) < len(order) and process_time() < cpu_end_s and monotonic() < wall_end_s:
        chunk = min(MAX_CHUNK, FIRST_CHUNK + len(hashes) // 2)
        hashes += _hash_repeatably(data, order[len(hashes) : len(hashes) + chunk], is_random)
    return SampleHashes(len(data), hashes)


def hash_samples(data: Any, indices: Sequence[int]) -> list[bytes]:
    """Hash these samples. Random transforms get the same seed for each, so equal samples have equal hashes."""
    is_random = _draws_randomly(data, indices)
    chunks = (indices[start : start + MAX_CHUNK] for start in range(0, len(indices), MAX_CHUNK))
    return [hashed for chunk in chunks for hashed in _hash_repeatably(data, chunk, is_random)]


def estimate_overlap(scored: SampleHashes, trained: SampleHashes) -> float:
    """Return the share of `scored` that is also in `trained`, or 0 if duplicates explain it.

    Where few different samples exist, a new one equals a training sample as often as one training sample equals
    another. The overlap counts only if it is significantly higher than that, by a likelihood-ratio test. Splits may
    also differ in their distribution, as in time. So where duplicates abound, the rare samples must overlap too.
    """
    counts, own = Counter(trained.hashes), Counter(scored.hashes)
    found = sum(hashed in counts for hashed in scored.hashes)
    repeated = sum(count for count in counts.values() if count > 1)
    probes, known = len(scored.hashes), len(trained.hashes)
    if found * known <= repeated * probes:
        return 0.0
    rare = [hashed for hashed, count in own.items() if count == 1]
    if max(repeated / known, 1 - len(rare) / probes) > MANY_DUPLICATES:
        rare_found = sum(counts[hashed] == 1 for hashed in rare)
        if rare_found * trained.size / known <= MIN_RARE_SHARE * len(rare):
            return 0.0
    cells = ((found, probes), (repeated, known))
    evidence = sum(_fit(*cell) for cell in cells) - _fit(found + repeated, probes + known)
    share = min(1.0, found / probes * trained.size / known)
    return share if evidence > MIN_EVIDENCE and share * (1 - repeated * probes / (found * known)) > MIN_SHARE else 0.0


def is_conclusive(scored: SampleHashes, trained: SampleHashes) -> bool:
    """Return whether enough samples were hashed to find an overlap of a third."""
    is_complete = (len(scored.hashes), len(trained.hashes)) == (scored.size, trained.size)
    return is_complete or len(scored.hashes) * len(trained.hashes) >= 100 * trained.size


def _fit(matches: int, count: int) -> float:
    """Return the binomial log-likelihood of `matches` among `count`, at their own rate."""
    return sum(part * log(part / count) for part in (matches, count - matches) if part)


def _draws_randomly(data: Any, indices: Sequence[int]) -> bool:
    readings = []
    for seed in (1, 2):
        with seed_shared_rngs(seed, CPU):
            readings.append(_hash(data, indices[: FIRST_CHUNK // 2]))
    return readings[0] != readings[1]


def _hash_repeatably(data: Any, indices: Sequence[int], is_random: bool) -> list[bytes]:
    hashes = []
    for chunk in ([index] for index in indices) if is_random else [indices]:
        with seed_shared_rngs(0, CPU):
            hashes += _hash(data, chunk)
    return hashes


def _hash(data: Any, indices: Sequence[int]) -> list[bytes]:
    """Hash samples. Those of a table are hashed before its transform, which may have been fitted to the table."""
    if not indices:
        return []
    if type(data) is Subset:
        return _hash(data.dataset, [int(data.indices[index]) for index in indices])
    if type(data) is ConcatDataset:
        starts = [0, *data.cumulative_sizes]
        parts = [bisect_right(starts, index) - 1 for index in indices]
        hashed = {
            part: iter(_hash(data.datasets[part], [i - starts[p] for i, p in zip(indices, parts) if p == part]))  # noqa: B905
            for part in sorted({*parts})
        }
        return [next(hashed[part]) for part in parts]
    chosen = torch.tensor(indices)
    if type(data) is ArrowData:
        try:
            return _hash_columns(data._gather(chosen), len(indices))
        except DataInvalid:  # rows of different lengths
            return [_hash_columns(row, 1)[0] for row in data._gather_singly([*indices])]
    if type(data) in (TensorDataset, Images):
        return _hash_columns(load_batch(data, chosen), len(indices))
    return [_digest([*map(_to_bytes, tree_leaves(sample))]) for sample in load_samples(data, chosen)]


def _hash_columns(columns: Sequence[Any], rows: int) -> list[bytes]:
    """Return the hashes that the rows of a batch have as separate samples."""

    def split_rows(column: Any) -> list[bytes]:
        if not isinstance(column, Tensor):
            return [*map(_to_bytes, column)]
        whole = _to_bytes(column)
        width = len(whole) // rows
        return [whole[row * width : (row + 1) * width] for row in range(rows)]

    return [*map(_digest, zip(*map(split_rows, columns), strict=True))]


def _to_bytes(leaf: Any) -> bytes:
    if isinstance(leaf, Tensor):
        dense = leaf.detach().cpu().to_dense().reshape(-1).clone(memory_format=torch.contiguous_format)
        return dense.view(torch.uint8).numpy().tobytes()
    return b"".join(encode_content(leaf))


def _digest(parts: Sequence[bytes]) -> bytes:
    return blake2b(b"".join(parts), digest_size=HASH_BYTES).digest()
