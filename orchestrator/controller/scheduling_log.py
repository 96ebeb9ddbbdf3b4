"""A log of the scheduling decisions that changed an allocation or a reservation, with their inputs for a replay."""

from __future__ import annotations

import time
import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple
from zlib import compress, decompress

import msgspec
from sqlalchemy import Column, Double, Integer, LargeBinary, MetaData, String, Table, delete, func, insert, select

from ripieno.orchestrator.controller.run_queue import Queue
from ripieno.orchestrator.controller.scheduling import POLICIES, Gpus, Policy, State, decide
from ripieno.orchestrator.controller.scheduling.cluster_model import Cluster, Plan, Reservation, Slots, Turn
from ripieno.orchestrator.controller.scheduling.earlier_scheduling import decide_without_budgets, make_earlier_policy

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


PLAN = "plan"
CLUSTER = "cluster"
"""The kinds of a `Decision` and of a `TimedDecision`. That of a `PoolDecision` is its node pool."""


class Decision(msgspec.Struct, frozen=True):
    """A policy's name and options, the cluster, the slots that each run got, and the new reservations and turns."""

    policy: str
    options: Mapping[str, str | float]
    cluster: Cluster
    placed: Mapping[str, Slots]
    reservations: dict[str, Reservation] = {}
    turns: list[Turn] = []

    def recompute(self, policy: Policy | None = None) -> Mapping[str, Slots]:
        """Recompute the slots with the current code, and with the recorded policy unless another is given."""
        return decide(self.cluster, policy or POLICIES[self.policy](**self.options)).slots


class TimedDecision(Decision, frozen=True):
    """A record of release 0.4.0, which had timers instead of loss budgets."""

    def recompute(self, policy: Policy | None = None) -> Mapping[str, Slots]:
        """Recompute the slots by that release's rules."""
        return decide_without_budgets(self.cluster, policy or make_earlier_policy(self.policy, self.options)).slots


class PoolDecision(msgspec.Struct, frozen=True):
    """A record of a release that chose no nodes: a policy's input for one pool, and its answer."""

    policy: str
    options: Mapping[str, str | float]
    state: State
    placed: Mapping[str, Gpus]

    def recompute(self, policy: Policy | None = None) -> Mapping[str, Gpus]:
        """Recompute the answer, like `Decision.recompute`."""
        return (policy or make_earlier_policy(self.policy, self.options)).place(self.state)


_RECORD_TYPES: Mapping[str, type[Decision]] = {PLAN: Decision, CLUSTER: TimedDecision}


class LoggedDecision(NamedTuple):
    """A logged decision, with its Unix time, and CLUSTER or its node pool."""

    time_s: float
    kind: str
    decision: Decision | PoolDecision


class DecisionLog:
    """The decision log of one queue. Methods raise QueueUnusable."""

    def __init__(self, queue: Queue) -> None:
        self._queue = queue

    def record(self, policy: Policy, cluster: Cluster, plan: Plan) -> None:
        held = {run.id: run.slots for run in cluster.runs if run.slots}
        if plan.slots == held and plan.reservations == cluster.reservations:
            return
        name = next(name for name, policy_type in POLICIES.items() if policy_type is type(policy))
        decision = Decision(name, msgspec.to_builtins(policy), cluster, plan.slots, plan.reservations, plan.turns)
        record = compress(msgspec.msgpack.encode(decision), level=1)
        with self._queue.transaction() as connection:
            connection.execute(insert(_TABLE).values(at_s=time.time(), kind=PLAN, record=record))
            newest = select(func.max(_TABLE.c.number)).scalar_subquery()
            connection.execute(delete(_TABLE).where(_TABLE.c.number <= newest - MAX_DECISIONS))

    def load_latest_plan(self) -> Plan:
        """Return the reservations and turns with which a new leader continues; none if their record is damaged."""
        for row in self._queue.execute(select(_TABLE).order_by(_TABLE.c.number.desc()).limit(1)):
            with suppress(msgspec.DecodeError, zlib.error, TypeError):
                decision = msgspec.msgpack.decode(decompress(row.record), type=Decision)
                return Plan(reservations=decision.reservations, turns=decision.turns)
        return Plan()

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
            record_type: type[Decision | PoolDecision] = _RECORD_TYPES.get(row.kind, PoolDecision)
            scope = CLUSTER if row.kind == PLAN else row.kind
            yield LoggedDecision(row.at_s, scope, msgspec.msgpack.decode(decompress(row.record), type=record_type))
