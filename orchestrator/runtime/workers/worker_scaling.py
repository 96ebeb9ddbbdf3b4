"""The worker count of a run without a controller, and the selection of members for a count."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from itertools import islice
from threading import Thread
from typing import Protocol, TypeAlias

from ripieno.cluster.launchers import Launcher, Member
from ripieno.cluster.launchers.launcher_interface import GrantedLauncher
from ripieno.orchestrator.engine.core.messages import WORKER
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.worker_pools.remote_pool import RemotePool
from ripieno.orchestrator.runtime.workers.borrowed_resources import active_loan
from ripieno.orchestrator.spec import Spec

POLL_S = 0.25

MIN_PENDING = 16
MAX_PENDING = 128
"""A search asks for as many more workers as it has, within these bounds. An autoscaler sees those requests."""

Resize: TypeAlias = Callable[[int], None]
"""A callable that starts or stops workers to reach the given count."""


class Scaling(Protocol):
    """A policy that calls `resize` immediately and again, from one thread, whenever the worker count changes."""

    def __call__(self, started: Started, spec: Spec, resize: Resize, pool: RemotePool | None = None) -> None: ...


def follows_demand(spec: Spec) -> bool:
    """Return whether a run's number of workers depends on the trials that it has left."""
    return spec.searches_objective and spec.section.initial_worker_count < spec.section.max_worker_count


def request_workers(started: Started, spec: Spec, resize: Resize, pool: RemotePool | None = None) -> None:
    """Request all the workers that the run can use. Those without capacity wait for it."""
    if pool is None or not follows_demand(spec):
        resize(spec.section.max_worker_count)
        return

    def follow_demand(requested: int) -> None:
        while not pool.closed.wait(POLL_S):
            if (count := _count_useful_workers(spec, pool)) != requested:
                resize(count)
                requested = count

    first = _count_useful_workers(spec, pool)
    resize(first)
    Thread(target=follow_demand, args=(first,), name="scaling", daemon=True).start()


def _count_useful_workers(spec: Spec, pool: RemotePool) -> int:
    least = spec.section.initial_worker_count
    ready = len(pool.demand.ready)
    count = ready + min(max(MIN_PENDING, ready), MAX_PENDING)
    if (wanted := pool.count_wanted_workers()) is not None:
        count = min(count, wanted)
    return max(least, min(count, spec.section.max_worker_count))


class MemberSelection:
    """Chooses the members of a pool. A member is taken from `described` only once the run grows that far."""

    def __init__(self, spec: Spec, pool: RemotePool, launcher: Launcher, described: Iterable[Member]) -> None:
        self._spec = spec
        self._pool = pool
        self._launcher = launcher
        loan = active_loan.get()
        self._described = loan.apply(described)
        self._known: list[Member] = []
        self._chosen: set[str] | None = None
        gang = spec.section.initial_worker_count
        shares_reservation = gang > 1 and not isinstance(launcher, GrantedLauncher)  # released only as a whole
        fixed = max(loan.workers, gang if shares_reservation else 0)
        pool.fixed_workers = {f"{WORKER}-{number}" for number in range(fixed)}

    def resize(self, workers: int) -> None:
        """Run this many workers. A search gives up those that wait for resources first, and then the idle ones."""
        count = self._spec.has_aggregator + workers
        self._known += islice(self._described, max(0, count - len(self._known)))
        members = self._known
        if self._spec.searches_objective and self._chosen is not None:
            members = [replace(member, needed=False) for member in sorted(members, key=self._rank_member)]
        if isinstance(self._launcher, GrantedLauncher):
            members = [*self._launcher.select_members(members, count, self._pool.demand.busy)]
        self._chosen = {member.name for member in members[:count]}
        self._pool.set_members(members[:count])

    def _rank_member(self, member: Member) -> list[bool]:
        demand = self._pool.demand
        groups = self._pool.fixed_workers, demand.busy, demand.ready, self._chosen or ()
        return [member.name not in group for group in groups]
