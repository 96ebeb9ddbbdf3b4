"""Placement of jobs on nodes once their sizes are decided."""

from __future__ import annotations

from itertools import compress

import numpy as np
from numpy.typing import NDArray

from ripieno.orchestrator.scheduling.free_gpus import FreeGpus
from ripieno.orchestrator.scheduling.policy_types import Gpus, State

Ints = NDArray[np.int64]


def place_on_nodes(state: State, sizes: Ints, current: NDArray[np.float64]) -> tuple[dict[str, Gpus], FreeGpus]:
    """Place each job at its new size, given the GPU counts `current` now. Return the placement and the free GPUs.

    A job that keeps its size stays where it is. Multi-node jobs take empty nodes, so that no two share one; smaller
    jobs use best fit. If there are too few empty nodes, the nodes least used by small jobs are cleared. A job that
    still does not fit shrinks or, if it is rigid, is spread over nodes.
    """
    node_size, unchanged = state.gpus_per_node, (sizes > 0) & (sizes == current)
    placed = {job.id: job.held for job in compress(state.jobs, unchanged)}
    free = FreeGpus(state, placed.values())
    new = np.flatnonzero((sizes > 0) & ~unchanged)
    missing = int((-(-sizes[new] // node_size))[sizes[new] >= node_size].sum()) - free.empty_nodes
    if missing > 0:
        new = np.append(new, _clear_nodes(state, sizes, unchanged, placed, free, missing))
    for number in new[np.lexsort((new, -sizes[new]))].tolist():
        job, size = state.jobs[number], int(sizes[number])
        gpus = free.allocate_packed(size)
        if gpus is None and not job.rigid:
            smaller = (free.allocate_packed(offered) for offered in reversed(job.sizes) if offered < size)
            gpus = next(filter(None, smaller), None)
        if gpus is None and job.rigid:
            gpus = free.spread(size)
        if gpus is not None:
            placed[job.id] = gpus
    return placed, free


def _clear_nodes(
    state: State, sizes: Ints, unchanged: NDArray[np.bool_], placed: dict[str, Gpus], free_gpus: FreeGpus, missing: int
) -> Ints:
    """Evict the small jobs from `missing` nodes and return their indices."""
    node_size = state.gpus_per_node
    whole = {node for job in compress(state.jobs, unchanged & (sizes >= node_size)) for node in job.held}
    shared = (node for node, free in enumerate(free_gpus.free) if free < node_size and node not in whole)
    cleared = set(sorted(shared, key=lambda node: (-free_gpus.free[node], node))[:missing])
    small = np.flatnonzero(unchanged & (sizes < node_size)).tolist()
    evicted = [number for number in small if not cleared.isdisjoint(state.jobs[number].held)]
    for job in (state.jobs[number] for number in evicted):
        free_gpus.release(placed.pop(job.id))
    return np.array(evicted, dtype=np.int64)
