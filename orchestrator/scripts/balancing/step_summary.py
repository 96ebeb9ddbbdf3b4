"""The few facts about a step that all ranks of a job need. Their size does not depend on the number of ranks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from ripieno.orchestrator.scripts.balancing.step_division import Batch


class Sampled(NamedTuple):
    """The samplers' batches for one step.

    Attributes:
        mass: Their sum over all ranks.
        fewest, most: The batches of one rank.
    """

    mass: float
    fewest: int
    most: int

    @classmethod
    def describe(cls, batches: Sequence[Batch]) -> Sampled:
        return cls(sum(batch.mass for batch in batches), len(batches), len(batches))


class Summary(NamedTuple):
    """The message at the start of a step.

    Attributes:
        sampled: Of a later step.
        skipping, running: The lowest rank that skips this step, and that does not, if there is one.
        passes: The different numbers of passes in the ranks' plans for it.
        obstacle: Why batches must stay on their ranks from now on.
    """

    sampled: Sampled
    skipping: int | None
    running: int | None
    is_moved: bool
    passes: frozenset[int]
    wants_collection: bool
    obstacle: str


def merge_sampled(parts: Sequence[Sampled]) -> Sampled:
    return Sampled(
        mass=sum(part.mass for part in parts),
        fewest=min(part.fewest for part in parts),
        most=max(part.most for part in parts),
    )


def merge_summaries(parts: Sequence[Summary]) -> Summary:
    return Summary(
        sampled=merge_sampled([part.sampled for part in parts]),
        skipping=next((part.skipping for part in parts if part.skipping is not None), None),
        running=next((part.running for part in parts if part.running is not None), None),
        is_moved=any(part.is_moved for part in parts),
        passes=frozenset().union(*(part.passes for part in parts)),
        wants_collection=any(part.wants_collection for part in parts),
        obstacle=next((part.obstacle for part in parts if part.obstacle), ""),
    )
