"""The reasons that users are shown for a run that waits."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from ripieno.cluster.launchers.ray_reservations_and_actors import describe_bundles
from ripieno.orchestrator.controller.autoscaling import list_bundles
from ripieno.orchestrator.controller.node_pools import describe_pool
from ripieno.orchestrator.controller.run_queue import Entry
from ripieno.orchestrator.controller.scheduling.cluster_model import Plan, Run

EXACT_POSITIONS = 100
"""Queue positions beyond this are not shown, or every start would rewrite the reason of every waiting run."""

MAX_NAMES = 3


class PoolSummary(NamedTuple):
    """A node pool's CPUs or GPUs in all, free, and held by other Ray jobs, and its nodes that are out of service."""

    name: str
    size: int
    free: float
    taken: int
    out_of_service: Sequence[str]
    occupied: int = 0  # GPUs whose memory foreign processes fill


def explain_wait(entry: Entry, run: Run, plan: Plan, pool: PoolSummary, quota: int | None, runs_ahead: int) -> str:
    """Explain why a run waits. `runs_ahead` counts the waiting runs before it."""
    amount = entry.amount(entry.least)
    obstacle = plan.obstacles.get(run.id)
    needs = f"needs {amount:g} {describe_pool(entry.kind, amount)}"
    if amount > pool.size:
        return f"{needs}, but the cluster currently has {pool.size or 'none'}"
    if obstacle == "quota":
        return f"{needs}, but the quota of {entry.account} is {quota} at a time"
    if runs_ahead > EXACT_POSITIONS and run.id not in plan.slots:
        return f"more than {EXACT_POSITIONS} runs are ahead in the queue"
    if obstacle is None:
        reasons = [_explain_turn(amount, pool, runs_ahead, is_planned=run.id in plan.slots)]
    elif obstacle == "too_large":
        reasons = [f"needs {describe_bundles(list_bundles(entry))}, but the usable nodes cannot hold that"]
    else:
        reasons = [f"needs {describe_bundles(list_bundles(entry))}, which does not fit beside the runs on the nodes"]
    if run.id in plan.reserved:
        reasons.append(f"being emptied for it: {format_names(plan.reserved[run.id])}")
    elif plan.reserved and obstacle == "no_place":
        reasons.append(f"nodes are being emptied for {format_names(plan.reserved)}")
    if pool.taken:
        reasons.append(f"other Ray jobs hold {pool.taken}")
    if pool.occupied:
        reasons.append(f"other processes fill the memory of {pool.occupied} (see `ripieno controller nodes`)")
    if pool.out_of_service:
        reasons.append(f"out of service: {format_names(pool.out_of_service)} (see `ripieno controller nodes`)")
    if avoided := run.avoided.difference(pool.out_of_service):
        reasons.append(f"the run avoids {format_names(avoided)}, where it failed")
    return "; ".join(reasons)


def _explain_turn(amount: float, pool: PoolSummary, runs_ahead: int, *, is_planned: bool) -> str:
    verb = "is" if pool.free == 1 else "are"
    needs = f"needs {amount:g} of {pool.size} {describe_pool(pool.name)}, of which {pool.free:g} {verb} free"
    if is_planned:
        return f"{needs}; waiting for other runs to release resources"
    runs = "1 run is" if runs_ahead == 1 else f"{runs_ahead:,} runs are"
    return f"{needs}; {f'{runs} ahead' if runs_ahead else 'next'} in the queue"


def format_names(names: Collection[str]) -> str:
    shown = ", ".join(sorted(names)[:MAX_NAMES])
    return f"{shown} and {len(names) - MAX_NAMES} more" if len(names) > MAX_NAMES else shown
