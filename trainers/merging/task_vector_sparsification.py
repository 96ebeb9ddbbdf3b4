"""Sparsification of task vectors, by magnitude or at random.

Each function returns a callable that yields writable [N, n] chunks of the sparsified task vectors.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial, reduce
from math import gcd, inf, sqrt
from typing import Any, NamedTuple, TypeAlias
from zlib import crc32

import numpy as np
import torch
from torch import Tensor

from ripieno.trainers.merging.task_vectors import CHUNK, iter_delta_chunks

ChunkFactory: TypeAlias = Callable[[], Iterator[Tensor]]

HASH_STRIDE = 64
"""Stride of the deltas that are hashed to give each model its own random stream."""

DIGITS = 16
"""Precision of keep probabilities, in bits."""

STEPS = 1 << DIGITS

GOLDEN_RATIO = 0.618034
"""Its multiples modulo 1 are spread evenly, however many are taken."""

SAMPLE = 1 << 15
"""Size of the sample used to estimate the magnitude."""

WINDOW_SIGMAS = 4
"""Half-width of the search window, in standard deviations of the sample rank."""


def keep_largest(base: Tensor, sources: Sequence[Tensor], densities: Sequence[float]) -> ChunkFactory:
    """Keep the given fraction of each model's largest deltas. At least one is kept, and so are ties."""
    ranks = [max(1, round(density * base.numel())) for density in densities]
    cutoffs = [
        size
        for source, rank in zip(sources, ranks, strict=True)
        for size in find_magnitudes_at_ranks(base, source, rank)
    ]
    return partial(_iter_trimmed, base, sources, [float(np.nextafter(size, 0)) for size in cutoffs])


def keep_at_random(base: Tensor, sources: Sequence[Tensor], densities: Sequence[float], seed: int) -> ChunkFactory:
    """Keep each delta with its model's probability. The caller rescales.

    The masks depend on the seed and the deltas, not on the order of models, tensors or shards.
    """
    return partial(_iter_dropped, base, sources, densities, seed)


def keep_rank_range(base: Tensor, sources: Sequence[Tensor], ranks: Sequence[tuple[int, int]]) -> ChunkFactory:
    """Keep each model's deltas from a first to a last rank of magnitude, where 1 is the largest. Ties are kept."""
    limits = np.array([find_magnitudes_at_ranks(base, s, *pair) for s, pair in zip(sources, ranks, strict=True)])

    def iterate() -> Iterator[Tensor]:
        for deltas in iter_delta_chunks(base, sources):
            sizes = deltas.abs().numpy()
            np.multiply(deltas.numpy(), (sizes <= limits[:, :1]) & (sizes >= limits[:, 1:]), out=deltas.numpy())
            yield deltas

    return iterate


def keep_exact_ranks(base: Tensor, sources: Sequence[Tensor], ranks: Sequence[tuple[int, int]]) -> ChunkFactory:
    """Like `keep_rank_range`, but keep only as many ties as the ranks allow, spread evenly over the tensor."""
    cuts = [(last, first - 1) if first > 1 else (last,) for first, last in ranks]
    thresholds = [find_thresholds(base, source, *cut) for source, cut in zip(sources, cuts, strict=True)]

    def iterate() -> Iterator[Tensor]:
        selectors = [
            [_TopSelector(threshold, count) for threshold, count in zip(*pair, strict=True)]
            for pair in zip(thresholds, cuts, strict=True)
        ]
        for deltas in iter_delta_chunks(base, sources):
            for delta, row_selectors in zip(deltas.numpy(), selectors, strict=True):
                sizes = np.abs(delta)
                delta *= reduce(np.logical_xor, [selector.select(sizes) for selector in row_selectors])
            yield deltas

    return iterate


def keep_by_rank(
    base: Tensor, sources: Sequence[Tensor], densities: Sequence[float], epsilons: Sequence[float], seed: int
) -> ChunkFactory:
    """Keep each delta with a probability of density ± epsilon that rises with its rank in its row (DELLA).

    Cost: sorts every row, and holds one bit per element and model.
    """
    masks = [_draw_ranked_mask(base, *args, seed) for args in zip(sources, densities, epsilons, strict=True)]

    def iterate() -> Iterator[Tensor]:
        start = 0
        for deltas in iter_delta_chunks(base, sources):
            end = start + deltas.shape[1]
            for delta, mask in zip(deltas.numpy(), masks, strict=True):
                delta *= np.unpackbits(mask[start // 8 : end // 8 + 1])[start % 8 :][: end - start]
            yield deltas
            start = end

    return iterate


def compute_l1_ratios(base: Tensor, sources: Sequence[Tensor], kept: ChunkFactory) -> list[float]:
    """Return the factors that restore the L1 norm of each sparsified task vector."""
    before, after = torch.zeros(2, len(sources), dtype=torch.float64)
    for norms, chunks in ((before, iter_delta_chunks(base, sources)), (after, kept())):
        for deltas in chunks:
            norms.add_(deltas.abs_().sum(dim=1, dtype=torch.float64))
    return torch.where(after > 0, before / after, 1.0).tolist()


def scale_models(chunks: ChunkFactory, factors: Sequence[float], dtype: torch.dtype = torch.float64) -> ChunkFactory:
    """Multiply each model's deltas by its factor, in `dtype`."""
    column = torch.tensor(factors, dtype=dtype).unsqueeze(1)
    return lambda: (deltas.to(dtype).mul_(column) for deltas in chunks())


class _TopSelector:
    """Marks exactly the `count` largest magnitudes of a tensor, which it is given in consecutive chunks."""

    def __init__(self, threshold: Threshold, count: int) -> None:
        self._size, self._ties, self._wanted, self._seen = threshold.size, threshold.ties, count - threshold.larger, 0
        self._stride = round(self._ties * GOLDEN_RATIO)
        while gcd(self._stride, self._ties) > 1:  # makes the ranks of the ties a permutation
            self._stride += 1

    def select(self, sizes: np.ndarray) -> np.ndarray:
        mask: np.ndarray = sizes > self._size
        if self._size > 0:
            ties = np.flatnonzero(sizes == self._size)
            mask[ties] = np.arange(self._seen, self._seen + len(ties)) * self._stride % self._ties < self._wanted
            self._seen += len(ties)
        return mask


def _draw_ranked_mask(base: Tensor, source: Tensor, density: float, epsilon: float, seed: int) -> np.ndarray:
    """Return DELLA's mask as packed bits."""
    matrices = [tensor.flatten(1) if tensor.dim() > 1 else tensor.reshape(1, -1) for tensor in (base, source)]
    height, width = matrices[0].shape
    spread = min(epsilon, density, 1 - density) if width > 1 else 0.0
    probabilities, mask = np.linspace(density - spread, density + spread, width), np.empty((height, width), np.bool_)
    step = max(1, CHUNK // width)
    for rows in (slice(start, start + step) for start in range(0, height, step)):
        sizes = (matrices[1][rows].double() - matrices[0][rows]).abs_().numpy()
        random = np.random.default_rng([seed, crc32(sizes.reshape(-1)[::HASH_STRIDE].tobytes())])
        order = sizes.argsort(axis=1, kind="stable")
        np.put_along_axis(mask[rows], order, random.random(sizes.shape) < probabilities, axis=1)
    return np.packbits(mask)


def _iter_trimmed(base: Tensor, sources: Sequence[Tensor], too_small: Sequence[float]) -> Iterator[Tensor]:
    for changes in iter_delta_chunks(base, sources):
        for change, size in zip(changes, too_small, strict=True):
            torch.hardshrink(change, size, out=change)  # zeroes magnitudes up to `size`
        yield changes


def _iter_dropped(base: Tensor, sources: Sequence[Tensor], densities: Sequence[float], seed: int) -> Iterator[Tensor]:
    shares = [max(1, round(density * STEPS)) for density in densities]  # keep probabilities, in units of 1 / STEPS
    for changes in iter_delta_chunks(base, sources):
        for change, share in zip(changes.numpy(), shares, strict=True):
            if share < STEPS:
                bit_generator = np.random.SFC64([seed, crc32(change[::HASH_STRIDE].astype(np.float64).tobytes())])
                np.multiply(change, _draw_mask(bit_generator, share, len(change)), out=change)
        yield changes


def _draw_mask(random: np.random.SFC64, share: int, count: int) -> np.ndarray:
    """Draw `count` booleans, each true with probability share / STEPS < 1.

    Works on 64 at a time, over the probability's binary digits from the last 1 upward. OR with random bits maps p to (p
    + 1) / 2, and AND maps it to p / 2. A probability of 1/2 thus costs one random bit per element.
    """
    bits = np.zeros(count // 64 + 1, np.uint64)
    for digit in reversed(f"{share:0{DIGITS}b}".rstrip("0")):
        merge = np.bitwise_or if digit == "1" else np.bitwise_and
        merge(bits, random.random_raw(len(bits)), out=bits)
    return np.unpackbits(bits.view(np.uint8), count=count).view(np.bool_)


class Threshold(NamedTuple):
    """A magnitude, and the numbers of deltas that are larger and that have it."""

    size: np.floating[Any]
    larger: int
    ties: int


def find_magnitudes_at_ranks(base: Tensor, source: Tensor, *ranks: int) -> list[np.floating[Any]]:
    """Return only the magnitudes of `find_thresholds`."""
    return [threshold.size for threshold in find_thresholds(base, source, *ranks)]


def find_thresholds(base: Tensor, source: Tensor, *ranks: int) -> list[Threshold]:
    """Return the magnitudes |τ| at the given ranks, where rank 1 is the largest.

    16-bit tensors use float32, in which a difference is exact unless one value is thousands of times the other.

    Cost: 3 ns per element. Memory: about 2% of the magnitudes, or all of them if the sample is unrepresentative.
    """
    step = max(1, base.numel() // SAMPLE)
    parts = iter_delta_chunks(base.reshape(-1)[::step], [source.reshape(-1)[::step]])
    sample = np.sort(np.concatenate([part.abs().numpy()[0] for part in parts]))
    windows = [_Window.from_sample(sample, rank / base.numel()) for rank in ranks]
    _fill_windows(base, source, windows)
    missed = {number: _Window(0, inf) for number, rank in enumerate(ranks) if not windows[number].has(rank)}
    if missed:
        _fill_windows(base, source, [*missed.values()])
    return [missed.get(number, windows[number]).find_threshold(rank) for number, rank in enumerate(ranks)]


@dataclass(slots=True)
class _Window:
    """The magnitudes from `low` to `high`, collected in `inside`. `above` counts the larger ones."""

    low: float
    high: float
    above: int = 0
    inside: list[np.ndarray] = field(default_factory=list)

    @classmethod
    def from_sample(cls, sample: np.ndarray, share: float) -> _Window:
        """Return the window likely to contain the threshold of the top `share`, given a sorted sample."""
        index, margin = (1 - share) * len(sample), WINDOW_SIGMAS * sqrt(share * (1 - share) * len(sample)) + 1
        first, last = int(index - margin), int(index + margin) + 1
        return cls(sample[first] if first > 0 else 0, sample[last] if last < len(sample) else inf)

    def has(self, rank: int) -> bool:
        return self.above < rank <= self.above + sum(map(len, self.inside))

    def find_threshold(self, rank: int) -> Threshold:
        sizes = np.concatenate(self.inside)
        index = len(sizes) - (rank - self.above)
        sizes.partition(index)  # vectorized; torch's kthvalue is seven times slower
        size = sizes[index]
        return Threshold(size, self.above + int(np.count_nonzero(sizes > size)), int(np.count_nonzero(sizes == size)))


def _fill_windows(base: Tensor, source: Tensor, windows: Sequence[_Window]) -> None:
    for (change,) in iter_delta_chunks(base, [source]):
        sizes = change.abs_().numpy()
        for window in windows:
            inside = sizes >= window.low
            if window.high < inf:
                larger = sizes > window.high
                window.above += int(np.count_nonzero(larger))
                inside ^= larger
            window.inside.append(sizes[inside])
