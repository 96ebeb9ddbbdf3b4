"""The uneven split of the samples of one pass among ranks."""

from __future__ import annotations

from collections.abc import Sequence
from math import fsum

from ripieno.orchestrator.strategies.balancing.step_planning import MIN_GAIN, Plan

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

    def fill(limit: float) -> Plan | None:
        """Give each rank, from the fastest, as many of the longest samples as it can end within `limit`."""
        plan: Plan = [[] for _ in ranks]
        start = 0
        for place, rank in enumerate(ranks, 1):
            longest = costs[order[start]]
            fitting = (limit * speeds[rank] - fixed) / longest if longest else cap
            count = int(min(fitting, cap, len(order) - start - multiple * (len(ranks) - place)))
            count = max(count - count % multiple, multiple)
            plan[rank] = order[start : start + count]
            start += count
        return plan if start == len(order) else None

    low = 0.0
    high = required = predict(dealt) / (1 + MIN_GAIN)
    best = fill(high)
    if best is None:
        return dealt
    for _ in range(BISECTIONS):
        middle = (low + high) / 2
        if plan := fill(middle):
            best = plan
            high = middle
        else:
            low = middle
    return best if predict(best) <= required else dealt
