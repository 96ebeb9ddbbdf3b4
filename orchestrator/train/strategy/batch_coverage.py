"""The check that a step's gradients cover its fixed global batch exactly once, and the repair if they do not.

Every rank runs it on the same ballots, so all agree on who computes what is missing.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import cycle
from typing import NamedTuple

from ripieno._shared.ballots import Ballot, Position, Rule
from ripieno.orchestrator.train.balancing.early_take_over import PartProgress, measure_busy_s


class ExtraWork(NamedTuple):
    """Micro-batches that a rank takes over. With `restarts`, it first discards the gradient that it has."""

    batches: Sequence[int]
    restarts: bool = False


class Coverage(NamedTuple):
    """The ranks whose gradients share no micro-batch, and the micro-batches that none of them has."""

    kept: list[int]
    missing: list[int]


class TakeOver(NamedTuple):
    """The repair of a step: the ranks that keep their gradients, those that compute more, and the wait for them."""

    kept: Collection[int]
    extras: Mapping[int, ExtraWork]
    rule: Rule


def read_script_parts(ballots: Sequence[Ballot], step: int) -> list[PartProgress]:
    """Return the progress of a script's ranks. Each has one gradient for its whole part, which a take-over discards."""
    parts = []
    for ballot in ballots:
        position = ballot.position
        part = position.part if position and position.begun == step else None
        if part is not None and part.costs:
            done, done_s = (part.done, part.done_s) if ballot.pending else (len(part.costs), 0.0)
            parts.append(
                PartProgress(part.costs, done, 0, part.speed, part.jump_factor, measure_busy_s(ballot), done_s)
            )
        elif ballot.backup:  # the plan gives it nothing
            parts.append(PartProgress((), 0, 0, 1.0, 1.0, 0.0))
        else:  # its costs are unknown, so only the deadline applies
            return []
    return parts


def deal_missing(missing: Sequence[int], helpers: Sequence[int]) -> dict[int, int]:
    """Return the rank that computes each of the missing batches."""
    return dict(zip(missing, cycle(helpers)))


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


def assign_missing(
    coverage: Coverage, step: int, positions: Mapping[int, Position], helpers: Sequence[int] = ()
) -> dict[int, ExtraWork]:
    """Deal the missing micro-batches to the helpers, the ranks that were in time, or those that wait for the step."""
    waiting = [rank for rank, position in positions.items() if position.submitted == step]
    batches: dict[int, list[int]] = {}
    for batch, rank in deal_missing(coverage.missing, helpers or coverage.kept or waiting).items():
        batches.setdefault(rank, []).append(batch)
    return {rank: ExtraWork(own, restarts=not coverage.kept) for rank, own in batches.items()}
