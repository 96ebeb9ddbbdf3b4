"""Contract tests for every scheduling policy, on random clusters where jobs arrive, run and finish."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import structs

from ripieno.orchestrator.controller.scheduling import LONG_GPU_S, POLICIES, Gpus, Job, Policy, State

CYCLE_S = 60.0
Decision = tuple[State, Mapping[str, Gpus]]


def simulate_cluster(
    policy: Policy, seed: int, cycles: int = 25, *, shared: bool = True, max_nodes: int = 6
) -> Iterator[Decision]:
    """Yield every decision on a small cluster. A third of the jobs are elastic. `shared` allows user shares."""
    random = Random(seed)
    nodes, node_size = random.randint(1, max_nodes), random.choice([1, 4, 8])
    shares = random.choice([{}, {"ann": 3.0, "ben": 1.0}]) if shared else {}
    jobs: list[Job] = []
    number = 0
    for cycle in range(cycles):
        for _ in range(random.randint(0, 4)):
            jobs.append(_generate_job(random, f"{number:03}", cycle * CYCLE_S, nodes * node_size))
            number += 1
        state = State(cycle * CYCLE_S, nodes, node_size, jobs, shares)
        placed = policy.place(state)
        yield state, placed
        jobs = [
            advanced for job in jobs if (advanced := _advance_job(job, placed.get(job.id, {}), state.now_s)).left > 0
        ]


def _generate_job(random: Random, name: str, now_s: float, gpus: int) -> Job:
    user, left = random.choice(["ann", "ben"]), random.expovariate(1 / 600)
    if random.random() < 2 / 3:
        return Job(name, user, now_s, (random.randint(1, gpus),), (1.0,), left)
    sizes = [size for size in (1, 2, 4, 8, 16) if size <= gpus]
    return Job(name, user, now_s, sizes, () if random.random() < 0.5 else [size**0.8 for size in sizes], left)


def _advance_job(job: Job, allocation: Gpus, now_s: float) -> Job:
    """Return a job after one cycle on these GPUs. A job that ran has measured speeds afterward."""
    gpus = sum(allocation.values())
    served_gpu_s = job.served_gpu_s + gpus * CYCLE_S
    return structs.replace(
        job,
        held=allocation,
        changed_s=now_s if allocation != job.held else job.changed_s,
        speeds=job.speeds or ([size**0.8 for size in job.sizes] if allocation else ()),
        left=job.left - CYCLE_S * (gpus > 0),
        served_gpu_s=served_gpu_s,
        long_s=job.long_s or (now_s + CYCLE_S if served_gpu_s >= LONG_GPU_S / 100 else None),
    )


@pytest.mark.parametrize("name", POLICIES)
@given(st.integers(0, 10**6))
def test_no_node_is_oversubscribed_and_gangs_are_placed_atomically(name: str, seed: int) -> None:
    for state, placed in simulate_cluster(POLICIES[name](), seed):
        used = Counter[int]()
        for allocation in placed.values():
            used.update(allocation)
        assert all(0 <= node < state.nodes and count <= state.gpus_per_node for node, count in used.items())
        jobs = {job.id: job for job in state.jobs}
        assert placed.keys() <= jobs.keys()
        for job, allocation in ((jobs[name], allocation) for name, allocation in placed.items()):
            size = sum(allocation.values())
            assert min(allocation.values()) >= 1
            assert size == job.sizes[0] if job.rigid else size <= max(job.sizes)
            assert not job.held or size != sum(job.held.values()) or allocation == job.held or name == "goodput"


@pytest.mark.parametrize("name", POLICIES)
@given(st.integers(0, 10**6), st.integers(1, 8))
def test_a_node_that_lost_gpus_is_not_oversubscribed(name: str, seed: int, left: int) -> None:
    for state, _ in simulate_cluster(POLICIES[name](), seed, max_nodes=1):
        gpus = min(left, state.gpus)
        jobs = [
            structs.replace(
                job,
                sizes=(sizes := sorted({min(size, gpus) for size in job.sizes})),
                speeds=job.speeds[: len(sizes)],
                held={0: min(sum(job.held.values()), gpus)} if job.held else {},
            )
            for job in state.jobs
        ]
        placed = POLICIES[name]().place(State(state.now_s, 1, gpus, jobs, state.shares))
        assert sum(sum(allocation.values()) for allocation in placed.values()) <= gpus


@pytest.mark.parametrize("name", POLICIES)
@given(st.integers(0, 10**6))
def test_placement_does_not_depend_on_earlier_calls(name: str, seed: int) -> None:
    used = POLICIES[name]()
    for state, placed in simulate_cluster(used, seed, cycles=10):
        assert POLICIES[name]().place(state) == placed
