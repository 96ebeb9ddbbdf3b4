"""Keeps the table of nodes up to date, from Ray's view, runs' reports, operators' orders and check commands."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence, Set
from concurrent.futures import Future
from itertools import chain, count
from math import isfinite
from typing import NamedTuple, cast, get_args

import msgspec
import structlog

from ripieno.cluster.launchers.cluster_state import NodeState
from ripieno.cluster.launchers.node_check import CheckResult
from ripieno.cluster.launchers.node_grant import START
from ripieno.cluster.text_sanitizing import MAX_REASON_CHARS, sanitize_text
from ripieno.orchestrator.controller import prometheus_metrics
from ripieno.orchestrator.controller.admin_settings import Webhook
from ripieno.orchestrator.controller.node_pools import HOST_LABEL, RAY_LABEL_PREFIX, get_node_pool
from ripieno.orchestrator.controller.node_table import NodeRecord, NodeStatus, load_nodes, load_orders, save_nodes
from ripieno.orchestrator.controller.run_queue import Queue
from ripieno.orchestrator.controller.webhooks import build_node_notifications
from ripieno.orchestrator.scheduling import node_health
from ripieno.orchestrator.scheduling.node_health import DAY_S, MAX_CORDONED, MEMORY_S, Fault, FaultKind, Health
from ripieno.protos import controller_pb2 as pb

MAX_CHECKS = 8
"""Check commands that run at the same time."""

SPEED_WEIGHT = 0.5
"""The weight of a new measurement in a node's speed."""

_log = structlog.get_logger()


class NodeSettings(NamedTuple):
    """Where a controller finds its nodes, and how it treats faulty ones.

    Attributes:
        states: Ray's nodes, which another thread keeps up to date. None if the controller uses its own machine.
        local_memory_gb: The memory of that machine.
        start_check: Starts the operator's check, given a node's name and Ray ID.
        max_cordoned: See `update_cordons`.
    """

    states: Sequence[NodeState] | None = None
    local_memory_gb: float = 0.0
    start_check: Callable[[str, str], Future[CheckResult]] | None = None
    max_cordoned: float = MAX_CORDONED


class NodeMonitor:
    """The leader's copy of the table of nodes. Methods raise QueueUnusable.

    Attributes:
        present: The nodes that are in the cluster now, by name.
    """

    def __init__(self, queue: Queue, settings: NodeSettings) -> None:
        self._queue = queue
        self._settings = settings
        self.is_local = settings.states is None
        self.present: dict[str, NodeRecord] = {}
        self._records: dict[str, NodeRecord] = {}
        self._stored: dict[str, tuple[bytes, NodeStatus]] | None = None  # None until the table has been read
        self._names: dict[str, str] = {}  # by Ray ID
        self._checks: dict[str, Future[CheckResult]] = {}

    def observe(self, states: Sequence[NodeState], now_s: float) -> None:
        """Take in the nodes that Ray lists. A node keeps its record when Ray restarts on its host with a new ID."""
        if self._stored is None:
            self._records = load_nodes(self._queue)
            self._stored = {name: (b"", record.status) for name, record in self._records.items()}
        known = {record.seen.id: name for name, record in self._records.items() if record.seen.id}
        named = {known[state.id]: state for state in states if state.id in known}
        for state in states:
            if state.id not in known:
                host = _name_host(state)
                candidates = chain([host], (f"{host}-{number}" for number in count(2)))
                named[next(name for name in candidates if name not in named)] = state
        for name, record in self._records.items():
            if record.absent_s is None and (name not in named or named[name].id != record.seen.id):
                record.absent_s = now_s
                record.health.record_loss(now_s)
        for name, state in named.items():
            record = self._records.setdefault(name, NodeRecord(state))
            record.seen = state
            if record.absent_s is not None:
                record.absent_s = None
                record.health.record_return(now_s)
        self.present = {name: self._records[name] for name in sorted(named)}
        self._names = {record.seen.id: name for name, record in self._records.items()}

    def find_name(self, ray_id: str) -> str:
        """Return the name of the node with this ID, or ""."""
        return next(iter(self.present)) if self.is_local else self._names.get(ray_id, "")

    def record_progress(self, progress: pb.Progress, now_s: float) -> None:
        """Take in the attempts and the speeds in a heartbeat."""
        for attempt in progress.attempts:
            if not (name := self.find_name(attempt.node_id)):
                continue
            if attempt.outcome == "success" and attempt.work == START:
                node_health.record_start(self._list_health(), name, progress.run, now_s)
            elif attempt.outcome == "success":
                node_health.record_success(self._list_health(), [name], progress.run, attempt.work, now_s, attempt.gpus)
            elif attempt.outcome in get_args(FaultKind):
                kind = cast(FaultKind, attempt.outcome)
                self._record_fault(name, Fault(now_s, kind, progress.run, attempt.work, attempt.gpus, attempt.message))
        for ray_id, speed in progress.node_speeds.items():
            if (record := self.present.get(self.find_name(ray_id))) and isfinite(speed) and speed > 0:
                before = record.speed or speed
                record.speed = round(before + SPEED_WEIGHT * (speed - before), 3)
                record.measured_s = now_s

    def record_failed_start(self, ray_ids: Collection[str], run: str, message: str, now_s: float) -> list[str]:
        """Blame the nodes on which a run's workers did not start, and return their names."""
        names = sorted(self._records.keys() & map(self.find_name, ray_ids))
        for name in names:
            self._record_fault(name, Fault(now_s, START, run, START, message=message))
        return names

    def _record_fault(self, name: str, fault: Fault) -> None:
        fault.message = sanitize_text(" ".join(fault.message.split()), MAX_REASON_CHARS)
        fault.gpus = sanitize_text(fault.gpus, MAX_REASON_CHARS)
        node_health.record_fault(self._list_health(), name, fault)
        prometheus_metrics.NODE_FAULTS.labels(fault.kind).inc()

    def record_success(self, names: Collection[str], run: str, work: str, now_s: float) -> None:
        node_health.record_success(self._list_health(), names, run, work, now_s)

    def list_faults(self) -> list[Fault]:
        return [fault for record in self._records.values() for fault in record.health.faults]

    def list_avoided(self, now_s: float) -> Mapping[str, Set[str]]:
        """Return, by run, the nodes on which it has failed recently."""
        avoided = defaultdict[str, set[str]](set)
        for name, record in self.present.items():
            if record.health.faults:
                for run in record.health.list_avoiding_runs(now_s):
                    avoided[run].add(name)
        return avoided

    def review(self, webhooks: Mapping[str, Webhook], now_s: float) -> None:
        """Follow orders, run checks, update the cordons, and store what has changed."""
        orders = load_orders(self._queue) if self._stored else {}
        for name, order in orders.items():
            if name in self._records and order != self._records[name].health.order:
                self._records[name].health.follow_order(order, now_s)
                self._checks.pop(name, None)  # it began before the repair
        self._collect_checks(now_s)
        pools = defaultdict[str, list[Health]](list)
        for record in self.present.values():
            total = record.seen.total
            if total.cpu or total.gpu:
                pools[get_node_pool("GPU" if total.gpu else "CPU", total)].append(record.health)
        for pool in pools.values():
            node_health.update_cordons(pool, now_s, self._settings.max_cordoned)
        self._start_checks(now_s)
        for name, record in list(self._records.items()):
            record.health.forget(now_s)
            if record.measured_s < max(now_s - DAY_S, record.health.order.at_s):  # a slow node is rarely measured again
                record.speed = None
            record.status = record.compute_status(now_s)
            if _is_forgotten(record, now_s):
                del self._records[name]
        prometheus_metrics.NODES.latest = {
            name: (record.status, record.speed) for name, record in self._records.items()
        }
        self._save(webhooks, now_s)

    def _list_health(self) -> Mapping[str, Health]:
        return {name: record.health for name, record in self._records.items()}

    def _collect_checks(self, now_s: float) -> None:
        for name in [name for name, check in self._checks.items() if check.done()]:
            result = self._checks.pop(name).result()
            if name in self.present:
                self.present[name].health.record_check(now_s, result.failure, result.problem)
                _log.info("node_checked", node=name, result=result.failure or result.problem or "passed")

    def _start_checks(self, now_s: float) -> None:
        for name, record in self.present.items():
            due_s = record.health.check_due_s
            if due_s is None or name in self._checks:
                continue
            if self._settings.start_check is None:
                record.health.record_check(now_s)
            elif due_s <= now_s and len(self._checks) < MAX_CHECKS:
                self._checks[name] = self._settings.start_check(name, record.seen.id)

    def _save(self, webhooks: Mapping[str, Webhook], now_s: float) -> None:
        stored = self._stored or {}
        current = {name: (msgspec.json.encode(record), record.status) for name, record in self._records.items()}
        if current == stored:
            return
        changed = {name: row[0] for name, row in current.items() if row != stored.get(name)}
        moved = {name: current[name][1] for name in changed if name in stored}
        moved = {name: status for name, status in moved.items() if status.state != stored[name][1].state}
        notifications = (build_node_notifications(name, status, webhooks, now_s) for name, status in moved.items())
        save_nodes(self._queue, changed, stored.keys() - current.keys(), chain.from_iterable(notifications))
        self._stored = current
        for name, status in moved.items():
            _log.info("node_changed", node=name, state=status.state, reason=status.reason)


def _name_host(state: NodeState) -> str:
    """Name a node by Ray's `--node-name`, or else by a label that identifies it, or else by its host name."""
    if state.name and state.name != state.hostname:
        return state.name
    labels = sorted(state.total.labels.items())
    own = (value for key, value in labels if HOST_LABEL.fullmatch(key) and not key.startswith(RAY_LABEL_PREFIX))
    return next(own, "") or state.hostname or state.host


def _is_forgotten(record: NodeRecord, now_s: float) -> bool:
    """Return whether a node has been away for so long that its record can go. An operator's cordon never expires."""
    if record.absent_s is None or record.health.order.mode in ("cordon", "drain"):
        return False
    return now_s > record.absent_s + (MEMORY_S if record.health.faults else DAY_S)
