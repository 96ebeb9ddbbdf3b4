"""The division of one step's global batch into each replica's passes, with the weights of their losses."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from itertools import zip_longest
from typing import Any, NamedTuple

import numpy as np

from ripieno.orchestrator.own_loop.balancing.loop_options import Options
from ripieno.orchestrator.own_loop.balancing.rank_layout import Layout
from ripieno.orchestrator.strategies.balancing.batch_splitting import estimate_fixed_cost, split_batch
from ripieno.orchestrator.strategies.balancing.speed_estimation import SpeedEstimate
from ripieno.orchestrator.strategies.balancing.step_planning import plan_step

# Without `cost`, most steps repeat the last one's plan.
_plan_step = lru_cache(maxsize=1)(plan_step)
_split_batch = lru_cache(maxsize=1)(split_batch)


class Batch(NamedTuple):
    """A batch of the script's sampler, or a share of several.

    Attributes:
        costs: Its cost if it is padded to its longest sample, if it is packed, and if all samples cost the same. The
            speed estimate finds out which is true. Without `cost`, there is only the last.
        mass: Its part in the step's loss: its tokens, or else 1 for a whole batch.
        samples: The cost and mass of each sample, if batches are split.
    """

    indices: list[Any]
    costs: tuple[float, ...]
    mass: float
    samples: Sequence[tuple[float, float]] = ()


class Division(NamedTuple):
    """Each replica's passes in a step, and whether they differ from the sampler's."""

    parts: list[list[Batch]]
    is_changed: bool

    def list_weights(self, replica: int) -> list[float]:
        """Return the factors of a replica's losses, given that the replicas' gradients are averaged."""
        total = sum(batch.mass for part in self.parts for batch in part)
        return [batch.mass * len(self.parts) / total if total else 0.0 for batch in self.parts[replica]]

    def list_costs(self) -> list[list[float]]:
        """Return each replica's cost in each measure."""
        owners = np.repeat(np.arange(len(self.parts)), [len(part) for part in self.parts])
        costs = np.array([cost for part in self.parts for batch in part for cost in batch.costs])
        return [np.bincount(owners, measure, len(self.parts)).tolist() for measure in costs.reshape(len(owners), -1).T]


def describe_batch(indices: list[Any], options: Options) -> Batch:
    costs = options.look_up("cost", indices)
    masses = [1 / len(indices) for _ in indices] if options.tokens is None else options.look_up("tokens", indices)
    mass = 1.0 if options.tokens is None else sum(masses)
    samples = list(zip(costs, masses, strict=True)) if options.split else ()
    return Batch(indices, _measure(costs, options), mass, samples)


def are_distinct(dealt: Sequence[Sequence[Batch]]) -> bool:
    """Tell whether the replicas' batches differ. If not, they may be meant to, as in context parallelism."""
    firsts = [repr(part[0].indices) for part in dealt if part]
    return len(set(firsts)) == len(firsts)


def divide_step(
    dealt: list[list[Batch]], layout: Layout, estimate: SpeedEstimate, options: Options, *, allows_empty: bool
) -> Division:
    """Divide the batches that the sampler gave each replica."""
    passes = [[batch for batch in batches if batch is not None] for batches in zip_longest(*dealt)]
    batches = [batch for together in passes for batch in together]
    if not are_distinct(dealt):
        parts = dealt
    elif options.split and len(passes[-1]) == len(dealt):
        shares = [_split_pass(together, estimate, options) for together in passes]
        parts = [list(part) for part in zip(*shares, strict=True)]
    else:
        costs = tuple(batch.costs[estimate.measure] for batch in batches)
        plan = _plan_step(costs, estimate.speeds, lockstep=layout.lockstep, allow_idle=allows_empty)
        parts = [[batches[number] for number in part] for part in plan]
    is_changed = any(_list_indices(part) != _list_indices(own) for part, own in zip(parts, dealt, strict=True))
    if shortfalls := _count_shortfalls(parts, layout, allows_empty):
        filler = min(batches, key=lambda batch: (not batch.mass, batch.costs))._replace(mass=0.0)
        parts = [part + [filler] * shortfalls.get(replica, 0) for replica, part in enumerate(parts)]
    return Division(parts, is_changed)


def _list_indices(part: Sequence[Batch]) -> list[list[Any]]:
    return [batch.indices for batch in part]


def _measure(costs: Sequence[float], options: Options) -> tuple[float, ...]:
    count = float(len(costs))
    return (count,) if options.cost is None else (count * max(costs, default=0.0), sum(costs), count)


def _count_shortfalls(parts: Sequence[Sequence[Batch]], layout: Layout, allows_empty: bool) -> dict[int, int]:
    """Return the passes that replicas must add to take part in the others' collectives."""
    shortfalls: dict[int, int] = {}
    if layout.lockstep == 1 and all(parts):
        return shortfalls
    for first in range(0, len(parts), layout.lockstep):
        group = layout.find_group(first)
        needed = max(0 if allows_empty else 1, *(len(parts[replica]) for replica in group))
        shortfalls |= {replica: needed - len(parts[replica]) for replica in group if len(parts[replica]) < needed}
    return shortfalls


def _split_pass(batches: list[Batch], estimate: SpeedEstimate, options: Options) -> list[Batch]:
    assert options.split is not None
    size = len(batches[0].indices)
    if any(len(batch.indices) != size for batch in batches):
        return batches
    indices = [index for batch in batches for index in batch.indices]
    costs, masses = zip(*(sample for batch in batches for sample in batch.samples), strict=True)
    ones = (1.0,) * len(indices)
    planned = ones if estimate.measure == len(batches[0].costs) - 1 else costs
    plan = _split_batch(planned, estimate.speeds, cap=int(options.split * size), multiple=options.multiple)
    fixed = [estimate_fixed_cost(values, len(batches)) for values in (costs, costs, ones)]
    shares = []
    for share in plan:
        measures = _measure([costs[sample] for sample in share], options)
        totals = tuple(cost + added for cost, added in zip(measures, fixed[-len(measures) :], strict=True))
        shares.append(Batch([indices[sample] for sample in share], totals, sum(masses[sample] for sample in share)))
    return shares
