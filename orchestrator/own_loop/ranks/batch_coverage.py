"""The check that a step's gradients cover its fixed global batch exactly once, and the repair if they do not.

Every rank runs it on the same ballots, so all agree on who computes what is missing.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from ripieno.ballots import Position


class ExtraWork(NamedTuple):
    """Micro-batches that a rank takes over. With `restarts`, it first discards the gradient that it has."""

    batches: Sequence[int]
    restarts: bool = False


class Coverage(NamedTuple):
    """The ranks whose gradients share no micro-batch, and the micro-batches that none of them has."""

    kept: list[int]
    missing: list[int]


def find_coverage(total: int, counted: Collection[int], positions: Mapping[int, Position]) -> Coverage:
    """Return what the counted ranks cover of `total` micro-batches.

    Two ranks have the same micro-batch if their group has failed before all knew that one took over from the other.
    """
    kept = []
    missing = set(range(total))
    for rank in sorted(counted):
        part = positions[rank].part
        if part is not None and missing.issuperset(part.batches):
            kept.append(rank)
            missing.difference_update(part.batches)
    return Coverage(kept, sorted(missing))


def assign_missing(coverage: Coverage, step: int, positions: Mapping[int, Position]) -> dict[int, ExtraWork]:
    """Deal the missing micro-batches to the ranks that were in time, or else to those that wait for the step."""
    waiting = [rank for rank, position in positions.items() if position.submitted == step]
    helpers = coverage.kept or waiting
    return {
        rank: ExtraWork(coverage.missing[number :: len(helpers)], restarts=not coverage.kept)
        for number, rank in enumerate(helpers[: len(coverage.missing)])
    }
