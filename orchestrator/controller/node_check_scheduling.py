"""When a controller checks which node, and its answers to the engines that wait for a check."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from math import inf
from typing import NamedTuple, TypeAlias

import structlog

from ripieno.cluster.check_processes import CheckResult
from ripieno.cluster.launchers.node_check import CheckRequest, NodeReport
from ripieno.orchestrator.controller.node_table import NodeRecord
from ripieno.orchestrator.controller.scheduling.node_health import COMMAND_CHECK, GPU_PROBE, Health

PAUSE_S = 10.0
"""The least time between the end of a check and the next check of a node that is in service."""

OCCUPIED_S = 60.0
"""Interval between readings of an occupied GPU's memory."""

GATHER_S = 5.0
"""Longest wait of a new node for those that joined with it, so that the first runs can choose among all."""

MAX_BATCHES = 8
BATCH_NODES = 128
"""Each batch of checks is a process, with a thread for each node."""

StartChecks: TypeAlias = Callable[[Sequence[CheckRequest]], Sequence[Future[NodeReport]]]

_log = structlog.get_logger()


class _Check(NamedTuple):
    request: CheckRequest
    started_s: float
    report: Future[NodeReport]


class NodeChecks:
    """Starts the checks that are due, and records their results in the nodes' health.

    Args:
        start: Without it, every check passes at once.
        has_command: The operator has given a check command.
        is_local: The only node is this machine, whose GPUs a check cannot reserve.
    """

    def __init__(self, start: StartChecks | None, *, has_command: bool, is_local: bool) -> None:
        self._start = start
        self._has_command = has_command
        self._is_local = is_local
        self._running: dict[str, _Check] = {}
        self._started_s: dict[str, float] = {}  # by node: the start of its last finished check
        self._ended_s: dict[str, float] = {}
        self._driver_faults = set[str]()
        self._computed = set[str]()  # nodes on which this controller has tried the full probe
        self._asked_s: dict[str, float] = {}  # by the key of an engine's question

    def discard(self, name: str) -> None:
        """Ignore a node's checks so far, for example because they began before its repair."""
        for known in (self._running, self._started_s, self._ended_s):
            known.pop(name, None)

    def collect(self, present: Mapping[str, NodeRecord], now_s: float) -> None:
        ended = [name for name, check in self._running.items() if check.report.done()]
        joining = [name for name in self._running.keys() - ended if present[name].health.is_new]
        for name in ended:
            if present[name].health.is_new and self._awaits_peers(name, joining, now_s):
                continue
            check = self._running.pop(name)
            report = check.report.result()
            health = present[name].health
            reported_since = set(health.occupied).difference(check.request.occupied)
            health.occupied = sorted(reported_since.union(report.occupied))
            self._ended_s[name] = now_s
            if check.request.is_memory_only:
                continue
            self._started_s[name] = check.started_s
            if check.request.free_gpus:
                self._computed.add(name)
            results = {COMMAND_CHECK: report.command, GPU_PROBE: self._judge_probe(check.request, report.probe, health)}
            health.record_check(now_s, results, check.started_s)
            if (result := health.check_failure or health.check_problem) or self._has_command:
                _log.info("node_checked", node=name, result=result or "passed")

    def _awaits_peers(self, name: str, joining: Sequence[str], now_s: float) -> bool:
        """Return whether a new node's result waits. A failure does until the others show whether it is theirs too."""
        check = self._running[name]
        report = check.report.result()
        ended_s = self._ended_s.setdefault(name, now_s)
        has_peers = any(self._running[other].started_s <= ended_s for other in joining)
        return has_peers and (bool(report.command.failure or report.probe.failure) or now_s < ended_s + GATHER_S)

    def _judge_probe(self, request: CheckRequest, result: CheckResult, health: Health) -> CheckResult:
        """Return a probe's result. One that only starts the driver clears only a failure that such a probe found."""
        if result.problem:
            return result
        had_driver_fault = request.name in self._driver_faults
        self._driver_faults.discard(request.name)
        if request.free_gpus:
            return result
        if result.failure:
            self._driver_faults.add(request.name)
        return result if result.failure or had_driver_fault else CheckResult(health.failures.get(GPU_PROBE, ""))

    def start_due(self, present: Mapping[str, NodeRecord], now_s: float) -> None:
        requests = []
        controls = self._list_controls(present)
        for name, record in present.items():
            health = record.health
            if name in controls:
                health.check_due_s = now_s
            if name in self._running or (health.check_due_s is None and not health.occupied):
                continue
            total = record.seen.total
            idle_s = now_s - self._ended_s.get(name, -inf)
            is_due = health.check_due_s is not None and health.check_due_s <= now_s
            if self._start is None or not (total.gpu or (total.cpu and self._has_command)):
                health.record_check(now_s)
            elif is_due and (health.is_returning or idle_s >= PAUSE_S):
                requests.append(self._make_request(name, record, is_control=name in controls))
            elif health.occupied and idle_s >= OCCUPIED_S:
                requests.append(self._make_request(name, record)._replace(is_memory_only=True))
        batches = {check.started_s for check in self._running.values()}
        if requests and self._start is not None and len(batches) < MAX_BATCHES:
            requests = requests[:BATCH_NODES]
            for request, report in zip(requests, self._start(requests), strict=True):
                self._running[request.name] = _Check(request, now_s, report)

    def _list_controls(self, present: Mapping[str, NodeRecord]) -> set[str]:
        """While the probe fails somewhere, return its control group: the idle nodes that it has not computed on."""
        if not any(GPU_PROBE in record.health.failures for record in present.values()):
            return set()
        unknown = present.keys() - self._computed - self._running.keys()
        return {name for name in unknown if present[name].seen.total.gpu >= 1 and not _count_held(present[name])}

    def answer(self, questions: Mapping[str, str], present: Mapping[str, NodeRecord], now_s: float) -> dict[str, str]:
        """Have nodes checked on which work has failed. Return the failure, or "", of each check that has ended.

        Args:
            questions: The node's name, by a key that its engine repeats until it has the answer.
        """
        self._asked_s = {key: self._asked_s.get(key, now_s) for key in questions}
        answers = {}
        for key, name in questions.items():
            if name not in present:
                answers[key] = ""
                continue
            failure = present[name].health.check_failure
            if failure or self._started_s.get(name, -inf) >= self._asked_s[key]:
                answers[key] = failure
            elif name not in self._running:
                present[name].health.check_due_s = now_s
        return answers

    def _make_request(self, name: str, record: NodeRecord, *, is_control: bool = False) -> CheckRequest:
        """Give the probe the free GPUs of a node that is out of service, is a control, or is idle and has failed it."""
        seen = record.seen
        held = _count_held(record)
        if record.health.is_in_service:
            computes = is_control or (not held and GPU_PROBE in record.health.failures)
        else:
            computes = not (held and self._is_local)
        free = max(0, int(seen.total.gpu - held)) if computes else 0
        return CheckRequest(name, seen.id, seen.total.gpu > 0, free, record.health.occupied)


def _count_held(record: NodeRecord) -> float:
    return record.seen.taken.gpu + sum(reserved.gpu for reserved in record.seen.held.values())
