"""The table of nodes in the controller's database.

The scheduling pass writes the records. Operators write their orders to another column, so neither overwrites the other.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import Literal, NamedTuple, TypeAlias

import msgspec
from sqlalchemy import Column, Executable, MetaData, Table, Text, delete, insert, select, update

from ripieno.cluster.launchers import ResourceRequest
from ripieno.cluster.launchers.cluster_state import NodeState
from ripieno.orchestrator.controller.database import SafeString
from ripieno.orchestrator.controller.run_queue import Queue
from ripieno.orchestrator.controller.scheduling.node_health import Health, Order

SLOW_SPEED = 0.75
"""A node below this fraction of the typical speed is used last."""

StateName: TypeAlias = Literal["ready", "suspect", "cordoned", "draining", "checking", "absent"]

_TABLE = Table(
    "nodes",
    MetaData(),
    Column("name", SafeString, primary_key=True),
    Column("record", Text, nullable=False),
    Column("operator_order", Text),
)
_ORDERS = select(_TABLE.c.name, _TABLE.c.operator_order).where(_TABLE.c.operator_order.is_not(None))


class NodeStatus(NamedTuple):
    """A node's state, and the reason for it."""

    state: StateName = "ready"
    reason: str = ""


class NodeRecord(msgspec.Struct):
    """A node's resources, health and speed.

    Attributes:
        seen: Its resources and their holders, as Ray last reported them.
        absent_s: The time at which it left the cluster, or None if it is there.
        speed: Its workers' speed relative to the other workers of their runs, or None if it is unknown.
        measured_s: The time of that measurement.
    """

    seen: NodeState
    health: Health = msgspec.field(default_factory=Health)
    status: NodeStatus = NodeStatus()
    absent_s: float | None = None
    speed: float | None = None
    measured_s: float = 0.0

    def compute_status(self, now_s: float) -> NodeStatus:
        status = self._compute_service_status(now_s)
        if self.absent_s is not None:
            return NodeStatus("absent", "" if self.health.is_in_service else status.reason)
        return status

    def _compute_service_status(self, now_s: float) -> NodeStatus:
        health = self.health
        order = health.order
        if order.mode in ("cordon", "drain"):
            reason = f"by {order.user}: {order.reason}" if order.reason else f"by {order.user}"
            return NodeStatus("draining" if order.mode == "drain" else "cordoned", reason)
        if health.is_returning and not health.cordon:
            return NodeStatus("checking", "the node's check is running")
        if not health.is_in_service:
            return NodeStatus("cordoned", health.cordon or health.check_failure)
        if reason := health.find_blame(now_s).reason:
            return NodeStatus("suspect", f"{reason}; not cordoned, because too few nodes would remain")
        reasons = [health.explain_suspicion(now_s)]
        if self.speed is not None and self.speed < SLOW_SPEED:
            reasons.append("the node is slow")
        state: StateName = "suspect" if any(reasons) else "ready"
        if health.occupied:
            reasons.append(f"another process fills the memory of GPU {','.join(health.occupied)}")
        reasons += [f"ignored, as it fails on every node: {failure}" for failure in health.failures.values()]
        return NodeStatus(state, "; ".join(filter(None, [*reasons, health.check_problem])))


def load_nodes(queue: Queue) -> dict[str, NodeRecord]:
    """Return the records by name. An unreadable one starts afresh, but keeps its order. Raises QueueUnusable."""
    records = {}
    for row in queue.execute(select(_TABLE.c.name, _TABLE.c.record).order_by(_TABLE.c.name)):
        try:
            records[row.name] = msgspec.json.decode(row.record, type=NodeRecord)
        except msgspec.DecodeError:
            records[row.name] = NodeRecord(NodeState("", ResourceRequest(0.0)), absent_s=0.0)
    return records


def save_nodes(
    queue: Queue, changed: Mapping[str, bytes], removed: Collection[str], extra: Iterable[Executable]
) -> None:
    """Store encoded records, delete others, and execute `extra`, in one transaction. Raises QueueUnusable."""
    with queue.transaction() as connection:
        for name, record in changed.items():
            if not connection.execute(
                update(_TABLE).where(_TABLE.c.name == name).values(record=record.decode())
            ).rowcount:
                connection.execute(insert(_TABLE).values(name=name, record=record.decode()))
        if removed:
            connection.execute(delete(_TABLE).where(_TABLE.c.name.in_(removed)))
        for statement in extra:
            connection.execute(statement)


def load_orders(queue: Queue) -> dict[str, Order]:
    """Return the operators' latest order about each node that has one. Raises QueueUnusable."""
    orders = {}
    for row in queue.execute(_ORDERS):
        with suppress(msgspec.DecodeError):
            orders[row.name] = msgspec.json.decode(row.operator_order, type=Order)
    return orders


def load_ordered_nodes(queue: Queue) -> dict[str, NodeRecord]:
    """Return the records as they will be once the next pass has followed the orders. Raises QueueUnusable."""
    orders = load_orders(queue)
    records = load_nodes(queue)
    for name, record in records.items():
        if name in orders and orders[name].at_s > record.health.order.at_s:
            record.health.follow_order(orders[name], orders[name].at_s)
            record.status = record.compute_status(orders[name].at_s)
    return records


def save_order(queue: Queue, names: Collection[str], order: Order) -> None:
    """Store an order, which the next scheduling pass follows. Raises QueueUnusable."""
    text = msgspec.json.encode(order).decode()
    queue.execute(update(_TABLE).where(_TABLE.c.name.in_(names)).values(operator_order=text))
