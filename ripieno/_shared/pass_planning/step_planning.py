"""Assignment of a step's micro-batches to ranks, by their cost and each rank's speed.

Micro-batches are numbered as a sampler deals them: number `i` starts on rank `i % ranks`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray

Plan: TypeAlias = list[list[int]]
"""The micro-batches of each rank, in the order in which it runs them."""
Floats: TypeAlias = NDArray[np.float64]
Integers: TypeAlias = NDArray[np.intp]

MIN_GAIN = 0.02  # a smaller predicted gain is within the error of costs and speeds
MAX_EXCHANGES = 16
EXCHANGE_BUDGET = 2048  # exchanges times micro-batches, which bounds the planning time


def deal_batches(count: int, ranks: int) -> Plan:
    """Return the sampler's own plan."""
    return [list(range(rank, count, ranks)) for rank in range(ranks)]


def plan_step(costs: Sequence[float], speeds: Sequence[float], *, lockstep: int = 1, allow_idle: bool = False) -> Plan:
    """Assign micro-batches so that the last rank ends early. Keeps the sampler's plan unless that gains `MIN_GAIN`.

    Args:
        costs: The cost of each micro-batch, in any unit.
        speeds: The relative speed of each rank.
        lockstep: The number of consecutive ranks that wait for each other in every pass, as those that shard one model
            do. They get equally many micro-batches, and run long ones at the same time. With `len(speeds)`,
            micro-batches are only reordered. If the last pass is incomplete, some of its ranks have one fewer.
        allow_idle: Let a rank be so slow that it gets nothing.

    Raises:
        ValueError: A cost is negative, a speed is not positive, either is not finite, or `lockstep` does not divide
            the number of ranks.
    """
    cost = np.array(costs, np.float64)
    speed = np.array(speeds, np.float64)
    if not (np.isfinite(cost).all() and (cost >= 0).all()):
        raise ValueError("costs must be finite and not negative")
    if not (len(speed) and np.isfinite(speed).all() and (speed > 0).all()):
        raise ValueError("speeds must be finite and positive")
    if lockstep < 1 or len(speed) % lockstep:
        raise ValueError(f"lockstep is {lockstep}, which does not divide {len(speed)} ranks")
    if not cost.any():
        return deal_batches(len(cost), len(speed))

    # A pass is `lockstep` micro-batches of similar cost, of which the fastest rank of a group runs the longest.
    order = np.argsort(-cost, kind="stable")
    passes = _pad(cost[order], lockstep).reshape(-1, lockstep)
    group_speeds = speed.reshape(-1, lockstep)
    members = np.argsort(-group_speeds, axis=1, kind="stable")
    groups = _assign_passes(passes[:, 0], group_speeds.min(axis=1), allow_idle)
    ranks = groups[:, None] * lockstep + members[groups]
    planned_s = np.bincount(groups, (passes / speed[ranks]).max(axis=1)).max()
    if planned_s * (1 + MIN_GAIN) > _predict_dealt(cost, speed, lockstep):
        return deal_batches(len(cost), len(speed))
    owners = ranks.ravel()[: len(cost)]
    batches = order[np.argsort(owners.astype(np.min_scalar_type(len(speed))), kind="stable")].tolist()
    ends = np.bincount(owners, minlength=len(speed)).cumsum().tolist()
    return [batches[start:end] for start, end in zip([0, *ends], ends, strict=False)]


def _pad(values: Floats, multiple: int) -> Floats:
    return np.concatenate([values, np.zeros(-len(values) % multiple)])


def _predict_dealt(cost: Floats, speed: Floats, lockstep: int) -> float:
    times = _pad(cost, len(speed)).reshape(-1, len(speed)) / speed
    passes = times.reshape(-1, lockstep).max(axis=1)
    return float(np.bincount(np.arange(len(passes)) % (len(speed) // lockstep), passes).max())


def _assign_passes(cost: Floats, speed: Floats, allow_idle: bool) -> Integers:
    """Return the group of each pass. `cost` is in descending order."""
    owners = np.zeros(len(cost), np.intp)
    if len(speed) == 1:
        return owners
    _assign_longest_first(cost, speed, owners)
    counts = np.bincount(owners, minlength=len(speed))
    if not allow_idle and not counts.all():
        _fill_idle(speed, owners, counts)
    for _ in range(min(MAX_EXCHANGES, EXCHANGE_BUDGET // len(cost))):
        if not _relieve_last(cost, speed, owners, allow_idle):
            break
    return owners


def _assign_longest_first(cost: Floats, speed: Floats, owners: Integers) -> None:
    """Give each pass to the group that would end it first (Graham's LPT rule), for many groups at a time."""
    load = np.zeros(len(speed))
    done = 0
    while done < len(cost):
        ends = (load + cost[done]) / speed
        ready = (ends <= (ends + cost[done] / speed * 0.999).min()).nonzero()[0]  # before any could end a second one
        ready = ready[ends[ready].argsort(kind="stable")[: len(cost) - done]]
        owners[done : done + len(ready)] = ready
        load[ready] += cost[done : done + len(ready)]
        done += len(ready)


def _fill_idle(speed: Floats, owners: Integers, counts: Integers) -> None:
    """Give the shortest passes that others can spare to the groups that have none, the slowest group first."""
    idle = sorted((counts == 0).nonzero()[0].tolist(), key=lambda group: -speed[group])
    for index in reversed(range(len(owners))):
        if idle and counts[owners[index]] > 1:
            counts[owners[index]] -= 1
            owners[index] = idle.pop()
        if not idle:
            return


def _relieve_last(cost: Floats, speed: Floats, owners: Integers, allow_idle: bool) -> bool:
    """Make the best move or swap of one pass of the group that ends last. Returns whether one helped."""
    load = np.bincount(owners, cost, len(speed))
    last = int((load / speed).argmax())
    own = (owners == last).nonzero()[0]
    # A move is a swap with a pass that costs nothing.
    takers = np.concatenate([owners, np.arange(len(speed))]) if allow_idle or len(own) > 1 else owners
    moved = cost[own, None] - np.concatenate([cost, np.zeros(len(takers) - len(cost))])
    ends = np.maximum((load[last] - moved) / speed[last], (load[takers] + moved) / speed[takers])
    given, taken = divmod(int(ends.argmin()), len(takers))
    if ends[given, taken] >= load[last] / speed[last] * 0.999:
        return False
    owners[own[given]] = takers[taken]
    if taken < len(cost):
        owners[taken] = last
    return True
