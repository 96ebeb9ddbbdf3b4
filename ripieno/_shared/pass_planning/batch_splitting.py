"""The uneven split of samples into passes that take equally long."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from math import fsum, inf

from ripieno._shared.pass_planning.step_planning import MIN_GAIN, Plan

FIXED_SHARE = 0.1  # of a mean batch's cost. It is not fitted: if it is wrong, measured speeds make up for it.
BISECTIONS = 24


def estimate_fixed_cost(costs: Sequence[float], ranks: int) -> float:
    """Return the part of a pass's cost that does not depend on its samples."""
    return FIXED_SHARE * fsum(costs) / ranks


def split_batch(costs: Sequence[float], speeds: Sequence[float], *, cap: int, multiple: int = 1) -> Plan:
    """Divide samples so that the last rank ends early. A share costs its size times its longest sample, as if padded.

    Args:
        costs: The cost of each sample: first those of rank 0's batch, then the equally many of rank 1's, and so on.
        speeds: The relative speed of each rank.
        cap: The largest number of samples in a share.
        multiple: Every share is a positive multiple of this.

    Returns:
        The positions in `costs` of each rank's samples. They are the given batches if a split would gain less than
        `MIN_GAIN`, or if none satisfies `cap` and `multiple`.

    Raises:
        ValueError: The samples are not equally many for each rank.
    """
    size, rest = divmod(len(costs), len(speeds))
    if rest:
        raise ValueError(f"{len(costs)} samples are not {len(speeds)} equal batches")
    dealt = [list(range(rank * size, (rank + 1) * size)) for rank in range(len(speeds))]
    cap -= cap % multiple
    if len(costs) % multiple or not multiple <= size <= cap or not any(costs):
        return dealt
    fixed = estimate_fixed_cost(costs, len(speeds))
    order = sorted(range(len(costs)), key=lambda sample: -costs[sample])
    ranks = sorted(range(len(speeds)), key=lambda rank: -speeds[rank])

    def predict(plan: Plan) -> float:
        longest = [max(costs[sample] for sample in share) for share in plan]
        return max((fixed + len(plan[rank]) * longest[rank]) / speeds[rank] for rank in ranks)

    required = predict(dealt) / (1 + MIN_GAIN)
    counts = fill_evenly(
        [costs[sample] for sample in order], [speeds[rank] for rank in ranks], fixed, required, cap, multiple
    )
    if counts is None:
        return dealt
    samples = iter(order)
    shares = {rank: list(islice(samples, count)) for rank, count in zip(ranks, counts, strict=True)}
    best = [shares[rank] for rank in range(len(speeds))]
    return best if predict(best) <= required else dealt


def fill_evenly(
    costs: Sequence[float],
    speeds: Sequence[float],
    fixed: float,
    limit: float,
    cap: int,
    multiple: int = 1,
    budget: float = inf,
    bisections: int = BISECTIONS,
) -> list[int] | None:
    """Return the number of samples in each of some padded passes, such that the longest pass ends early.

    Args:
        costs: The samples' costs, in descending order. The passes take them in turn.
        speeds: The speed at which each pass runs.
        limit: The time within which all must end. None is returned if they cannot.
        budget: The largest cost of a pass that has more than the fewest samples.
    """

    def fill(time: float) -> list[int] | None:
        counts = []
        start = 0
        for place, speed in enumerate(speeds, 1):
            fitting = min(time * speed - fixed, budget) / costs[start] if costs[start] else cap
            count = int(min(fitting, cap, len(costs) - start - multiple * (len(speeds) - place)))
            counts.append(max(count - count % multiple, multiple))
            start += counts[-1]
        return counts if start == len(costs) else None

    low = 0.0
    best = fill(limit)
    for _ in range(bisections if best else 0):
        middle = (low + limit) / 2
        if counts := fill(middle):
            best = counts
            limit = middle
        else:
            low = middle
    return best
