"""Resource usage by user and project. The records outlive their runs, so deleting a run refunds nothing."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from sqlalchemy import Column, Double, Insert, Integer, MetaData, Table, case, func, insert, select

from ripieno.orchestrator.controller.database import SafeString
from ripieno.orchestrator.controller.node_pools import get_resource_kind
from ripieno.orchestrator.controller.run_queue import Entry, Queue
from ripieno.orchestrator.controller.scheduling_policy_inputs import has_allocation

_TABLE = Table(
    "usage",
    MetaData(),
    Column("number", Integer, primary_key=True),
    *(Column(name, SafeString, nullable=False) for name in ("run", "user", "account", "kind")),
    *(Column(name, Double, nullable=False) for name in ("size", "start_s", "end_s")),
)


class Consumer(NamedTuple):
    """A user, the account that was charged, and "CPU" or "GPU"."""

    user: str
    account: str
    kind: str


def get_consumer(entry: Entry) -> Consumer:
    return Consumer(entry.user, entry.account, get_resource_kind(entry.kind))


def build_usage_record(entry: Entry, now_s: float) -> Insert:
    """Return the statement that records a run's allocation from its last change until now."""
    allocation = {"size": entry.size(entry.workers), "start_s": entry.changed_s, "end_s": now_s}
    return insert(_TABLE).values(run=entry.run, **get_consumer(entry)._asdict(), **allocation)


def sum_usage_h(queue: Queue, entries: Iterable[Entry], since_s: float, now_s: float) -> Mapping[Consumer, float]:
    """Return the CPU- or GPU-hours since `since_s`, including current allocations. Raises QueueUnusable."""
    usage = _TABLE.c
    keys = usage.user, usage.account, usage.kind
    allocated_s = usage.end_s - case((usage.start_s > since_s, usage.start_s), else_=since_s)
    query = select(*keys, func.sum(usage.size * allocated_s)).where(usage.end_s > since_s).group_by(*keys)
    with queue.transaction() as connection:
        hours = defaultdict(float, {Consumer(*row[:3]): row[3] / 3600 for row in connection.execute(query)})
    for entry in filter(has_allocation, entries):
        hours[get_consumer(entry)] += entry.size(entry.workers) * (now_s - max(entry.changed_s, since_s)) / 3600
    return hours


def count_held(entries: Iterable[Entry]) -> Counter[Consumer]:
    """Return the CPUs or GPUs that are allocated now."""
    allocated = Counter[Consumer]()
    for entry in filter(has_allocation, entries):
        allocated[get_consumer(entry)] += entry.size(entry.workers)
    return allocated
