"""A log of the scheduling decisions that changed an allocation, with the inputs needed to replay them."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from typing import NamedTuple
from zlib import compress, decompress

import msgspec
from sqlalchemy import Column, Double, Integer, LargeBinary, MetaData, String, Table, delete, func, insert, select

from ripieno.orchestrator.controller.run_queue import Queue
from ripieno.orchestrator.scheduling import POLICIES, Gpus, Policy, State, decide
from ripieno.orchestrator.scheduling.cluster_model import Cluster, Slots

MAX_DECISIONS = 10_000
"""Number of decisions retained. One with a hundred runs takes about 3 kB."""

METADATA = MetaData()
_TABLE = Table(
    "decisions",
    METADATA,
    Column("number", Integer, primary_key=True),
    Column("at_s", Double, nullable=False),
    Column("kind", String, nullable=False),
    Column("record", LargeBinary, nullable=False),
)


CLUSTER = "cluster"
"""The kind of a `Decision`. That of a `PoolDecision` is its node pool."""


class Decision(msgspec.Struct, frozen=True):
    """A policy's name and options, the cluster, and the slots that each run got."""

    policy: str
    options: Mapping[str, str | float]
    cluster: Cluster
    placed: Mapping[str, Slots]

    def recompute(self, policy: Policy | None = None) -> Mapping[str, Slots]:
        """Recompute the slots with the current code, and with the recorded policy unless another is given."""
        return decide(self.cluster, policy or POLICIES[self.policy](**self.options)).slots


class PoolDecision(msgspec.Struct, frozen=True):
    """A record of a release that chose no nodes: a policy's input for one pool, and its answer."""

    policy: str
    options: Mapping[str, str | float]
    state: State
    placed: Mapping[str, Gpus]

    def recompute(self, policy: Policy | None = None) -> Mapping[str, Gpus]:
        """Recompute the answer, like `Decision.recompute`."""
        return (policy or POLICIES[self.policy](**self.options)).place(self.state)


class LoggedDecision(NamedTuple):
    """A logged decision, with its Unix time and its kind."""

    time_s: float
    kind: str
    decision: Decision | PoolDecision


class DecisionLog:
    """The decision log of one queue. Methods raise QueueUnusable."""

    def __init__(self, queue: Queue) -> None:
        self._queue = queue

    def record(self, policy: Policy, cluster: Cluster, placed: Mapping[str, Slots]) -> None:
        if placed == {run.id: run.slots for run in cluster.runs if run.slots}:
            return
        name = next(name for name, policy_type in POLICIES.items() if policy_type is type(policy))
        record = compress(msgspec.msgpack.encode(Decision(name, msgspec.to_builtins(policy), cluster, placed)), level=1)
        with self._queue.transaction() as connection:
            connection.execute(insert(_TABLE).values(at_s=time.time(), kind=CLUSTER, record=record))
            newest = select(func.max(_TABLE.c.number)).scalar_subquery()
            connection.execute(delete(_TABLE).where(_TABLE.c.number <= newest - MAX_DECISIONS))

    def iter_all(self) -> Iterator[LoggedDecision]:
        """Yield all decisions, oldest first."""
        last = 0
        while True:
            with self._queue.transaction() as connection:
                row = connection.execute(
                    select(_TABLE).where(_TABLE.c.number > last).order_by(_TABLE.c.number).limit(1)
                ).one_or_none()
            if row is None:
                return
            last = row.number
            record_type: type[Decision | PoolDecision] = Decision if row.kind == CLUSTER else PoolDecision
            yield LoggedDecision(row.at_s, row.kind, msgspec.msgpack.decode(decompress(row.record), type=record_type))
