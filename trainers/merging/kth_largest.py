"""Fast selection of the k-th largest delta magnitude in a tensor."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf, sqrt
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from ripieno.trainers.merging.task_vectors import iter_delta_chunks

SAMPLE = 1 << 15
"""Size of the sample used to estimate the magnitude."""

WINDOW_SIGMAS = 4
"""Half-width of the search window, in standard deviations of the sample rank."""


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
    return [missed.get(number, windows[number]).selected(rank) for number, rank in enumerate(ranks)]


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
        place, margin = (1 - share) * len(sample), WINDOW_SIGMAS * sqrt(share * (1 - share) * len(sample)) + 1
        first, last = int(place - margin), int(place + margin) + 1
        return cls(sample[first] if first > 0 else 0, sample[last] if last < len(sample) else inf)

    def has(self, rank: int) -> bool:
        return self.above < rank <= self.above + sum(map(len, self.inside))

    def selected(self, rank: int) -> Threshold:
        sizes = np.concatenate(self.inside)
        place = len(sizes) - (rank - self.above)
        sizes.partition(place)  # vectorized; torch's kthvalue is seven times slower
        size = sizes[place]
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
