"""The rules that blame a node for faults, take it out of service and let it return. Times are arguments.

A check can be wrong, and so can a run's report: its script may only print the text of a hardware error. So what fails
everywhere blames no node, a cordon for a report ends by itself, and only a part of a pool is ever cordoned.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from math import inf
from typing import Literal, NamedTuple, TypeAlias

from msgspec import Struct

HOUR_S = 3600.0
DAY_S = 24 * HOUR_S
MEMORY_S = 7 * DAY_S
"""Time for which faults and cordons are remembered."""

CORDON_S = 900.0
"""The length of a first cordon for a fault. It doubles with each relapse."""

RECHECK_S = 600.0
"""Interval between the checks of a node whose check fails."""

MAX_CORDONED = 0.25
MAX_FAULTS = 20
MAX_START_FAULTS = 100  # each keeps a run away, and an empty node attracts many
MAX_LOSSES = 3
"""A node that leaves the cluster this often in an hour is cordoned."""

FaultKind: TypeAlias = Literal["hardware", "device", "error", "start"]
"""A hardware error or failed probe, a GPU error that code can cause too, another failed command, or a failed start."""

CORDONING: tuple[FaultKind, ...] = ("hardware", "start")

HARDWARE_PLACES = 3
"""Work that has hardware errors in this many places causes them itself. For other faults, two places suffice."""

SUSPECT_ERRORS = 3
"""A node on which this many commands in a row have failed within an hour is used last."""

COMMAND_CHECK = "command"
GPU_PROBE = "probe"

OrderMode: TypeAlias = Literal["", "cordon", "drain", "release", "force"]
"""An operator's request. "force" releases a node without its check."""


class Fault(Struct, omit_defaults=True):
    """A failure on a node.

    Attributes:
        work: What failed within the run, such as "command" or "trial 7".
        gpus: Such as "0,1".
        verdict: "dismissed" if the node is not at fault, and "served" once the node has returned to service. Release
            0.4.0 also stored "confirmed", which counts as "open".
    """

    at_s: float
    kind: FaultKind
    run: str
    work: str
    gpus: str = ""
    message: str = ""
    verdict: Literal["open", "confirmed", "dismissed", "served"] = "open"

    @property
    def counts(self) -> bool:
        return self.verdict in ("open", "confirmed")

    @property
    def avoided_s(self) -> float:
        """The time for which its run stays away from the node."""
        return DAY_S if self.kind == "start" else HOUR_S


class Order(Struct, frozen=True):
    """An operator's latest order about a node."""

    mode: OrderMode = ""
    reason: str = ""
    user: str = ""
    at_s: float = 0.0


class Blame(NamedTuple):
    """Why a node should be out of service, and whether there is more evidence than one run's word."""

    reason: str = ""
    is_proven: bool = False


class Health(Struct, omit_defaults=True):
    """The history and the state of one node.

    Attributes:
        losses_s: When it left the cluster without notice, within an hour of the last time.
        returns_s: When its automatic cordons expired.
        probation_s: The time until which it is used last.
        cordon: The reason for its automatic cordon, or "".
        is_held: An operator has taken it out of service.
        is_returning: It returns to service unless its check fails.
        check_due_s: When its next check is due, if one is.
        check_failure: The one of `failures` that keeps it out of service, or "".
        check_problem: Why its last check had no result, or "".
        failures: Why COMMAND_CHECK and GPU_PROBE failed last time, for each that did.
        is_new: Its first check has not ended.
        occupied: The GPUs whose memory a foreign process fills.
    """

    faults: list[Fault] = []
    losses_s: list[float] = []
    returns_s: list[float] = []
    probation_s: float = 0.0
    cordon: str = ""
    order: Order = Order()
    is_held: bool = False
    is_returning: bool = False
    check_due_s: float | None = None
    check_failure: str = ""
    check_problem: str = ""
    failures: dict[str, str] = {}
    is_new: bool = False
    occupied: list[str] = []

    @property
    def is_in_service(self) -> bool:
        return not (self.cordon or self.is_held or self.is_returning)

    def find_blame(self, now_s: float) -> Blame:
        if self.check_failure:
            return Blame(self.check_failure, is_proven=True)
        if not (self.faults or self.losses_s):
            return Blame()

        since_s = now_s - min(DAY_S, CORDON_S * 2 ** len(self.returns_s))
        losses = sum(at_s > self.losses_s[-1] - HOUR_S for at_s in self.losses_s)
        if losses >= MAX_LOSSES and self.losses_s[-1] > since_s:
            return Blame(f"the node left the cluster {losses} times within an hour", is_proven=True)
        recent = [fault for fault in self._list_unserved() if fault.at_s > since_s]
        return Blame(describe_fault(recent[-1])) if recent else Blame()

    def _list_unserved(self) -> list[Fault]:
        """Return the faults that call for a cordon, and since which none has expired."""
        returned_s = max(self.returns_s, default=-inf)
        return [fault for fault in self.faults if fault.kind in CORDONING and fault.counts and fault.at_s > returned_s]

    def explain_suspicion(self, now_s: float) -> str:
        """Return why the node is used last, or ""."""
        for fault in reversed(self.faults):
            if fault.counts and now_s < fault.at_s + DAY_S and fault.kind != "error":
                return describe_fault(fault)
        if (errors := self._count_errors(now_s)) >= SUSPECT_ERRORS:
            return f"the last {errors} commands on the node failed"
        return "the node returned to service less than a day ago" if now_s < self.probation_s else ""

    def list_avoiding_runs(self, now_s: float) -> set[str]:
        """Return the runs that should wait for another node, after a recent failure on this one."""
        repeats_errors = self._count_errors(now_s) > 1
        recent = (fault for fault in self.faults if now_s < fault.at_s + fault.avoided_s)
        unserved = (fault for fault in recent if fault.verdict != "served")
        return {fault.run for fault in unserved if fault.kind != "error" or (fault.counts and repeats_errors)}

    def _count_errors(self, now_s: float) -> int:
        return sum(fault.kind == "error" and fault.counts and now_s < fault.at_s + HOUR_S for fault in self.faults)

    def record_loss(self, now_s: float) -> None:
        recent_s = [at_s for at_s in self.losses_s if at_s > now_s - HOUR_S]
        self.losses_s = [*recent_s, now_s][-MAX_FAULTS:]

    def record_return(self, now_s: float) -> None:
        """Note that the node has come back after a loss. Relapses are most frequent in the day after that."""
        self.probation_s = now_s + DAY_S
        self.begin_return(now_s)

    def record_success(self) -> None:
        """Note that a run has succeeded here, so that the node does not make every command fail."""
        for fault in self.faults:
            if fault.kind == "error" and fault.counts:
                fault.verdict = "dismissed"

    def record_check(self, now_s: float, results: Mapping[str, tuple[str, str]] = {}, started_s: float = inf) -> None:
        """Note the end of a check.

        Args:
            results: The failure and the problem of each of its parts. After a problem, the previous result stands.
            started_s: A check that has become due since then is still due.
        """
        before = self.failures or {COMMAND_CHECK: self.check_failure}  # release 0.4.0 stored only the latter
        failures = {part: before.get(part, "") if problem else failure for part, (failure, problem) in results.items()}
        self.failures = {part: failure for part, failure in failures.items() if failure}
        self.check_problem = next((problem for _, problem in results.values() if problem), "")
        if self.check_due_s is None or self.check_due_s <= started_s:
            self.check_due_s = now_s + RECHECK_S if self.failures else None
        self.is_returning = False
        self.is_new = False
        self.weigh_failures(())

    def weigh_failures(self, ignored: Collection[str]) -> None:
        """Set `check_failure`. An operator's check counts in any case on a node that was cordoned for a fault."""
        is_faulty = bool(self.cordon and self._list_unserved())
        always = [COMMAND_CHECK] if self.is_held or is_faulty else []
        counted = (failure for part, failure in self.failures.items() if part in always or part not in ignored)
        self.check_failure = next(counted, "")
        if not self.check_failure and self.order.mode in ("release", "force"):
            self.is_held = False

    def follow_order(self, order: Order, now_s: float) -> None:
        self.order = order
        if order.mode in ("cordon", "drain"):
            self.is_held = True
            return
        self.is_held = not self.is_in_service
        self.check_failure = ""
        self.failures = {}
        self._forgive(now_s)
        self.begin_return(now_s)
        if order.mode == "force":
            self.record_check(now_s)

    def end_cordon(self, now_s: float) -> None:
        """End an automatic cordon whose reason has expired or was dismissed."""
        if self._list_unserved() or len(self.losses_s) >= MAX_LOSSES:
            self.returns_s = [*self.returns_s, now_s][-MAX_FAULTS:]
            self.probation_s = now_s + DAY_S
        self.cordon = ""
        self.losses_s = []
        self.begin_return(now_s)

    def forget(self, now_s: float) -> None:
        """Forget what is older than MEMORY_S."""
        self.faults = [fault for fault in self.faults if now_s < fault.at_s + MEMORY_S]
        self.losses_s = [at_s for at_s in self.losses_s if now_s < at_s + MEMORY_S]
        self.returns_s = [at_s for at_s in self.returns_s if now_s < at_s + MEMORY_S]

    def _forgive(self, now_s: float) -> None:
        self.cordon = ""
        self.losses_s = []
        for fault in self.faults:
            if fault.counts:
                fault.verdict = "served"
                self.probation_s = now_s + DAY_S

    def begin_return(self, now_s: float) -> None:
        self.is_returning = True
        self.check_due_s = now_s


def describe_fault(fault: Fault) -> str:
    if fault.kind == "start":
        return f"run {fault.run} could not start: {fault.message}"
    place = f" on GPU {fault.gpus}" if fault.gpus else ""
    return f"run {fault.run} failed{place}: {fault.message}"


def record_fault(nodes: Mapping[str, Health], name: str, fault: Fault, pool_size: int) -> None:
    """Add a fault to a node. If the same work fails in the same way in other places, all its faults are dismissed."""
    health = nodes[name]
    health.faults.append(fault)
    same = [
        (node, other)
        for node, other in _find_faults(nodes, fault.run, fault.work)
        if other.kind == fault.kind and other.verdict != "served" and other.at_s > fault.at_s - fault.avoided_s
    ]
    places = {(node, "" if fault.kind == "error" else other.gpus) for node, other in same}
    if len(places) >= (HARDWARE_PLACES if fault.kind == "hardware" and pool_size >= HARDWARE_PLACES else 2):
        for _, other in same:
            other.verdict = "dismissed"
    is_start = fault.kind == "start"
    alike = [old for old in health.faults if (old.kind == "start") == is_start]
    if len(alike) > (MAX_START_FAULTS if is_start else MAX_FAULTS):
        # A flood of ordinary errors must not push out a hardware error.
        health.faults.remove(min(alike, key=lambda old: (old.counts, old.kind != "error")))
    if fault.kind != "error":
        health.check_due_s = fault.at_s


def record_start(health: Health, run: str) -> None:
    """Note that a run's worker has started on a node, which clears the node of that run's failed starts."""
    for fault in health.faults:
        if fault.run == run and fault.kind == "start":
            fault.verdict = "served"


def _find_faults(nodes: Mapping[str, Health], run: str, work: str) -> list[tuple[str, Fault]]:
    faults = ((name, fault) for name, health in nodes.items() for fault in health.faults)
    return [(name, fault) for name, fault in faults if fault.run == run and fault.work == work]


def list_broken_checks(pool: Sequence[Health]) -> list[str]:
    """Return the checks that fail on all checked nodes of a pool, and thus say nothing about any of them."""
    checked = [node for node in pool if not node.is_new]
    if len(pool) < 2 or not checked:
        return []
    return [part for part in (COMMAND_CHECK, GPU_PROBE) if all(part in node.failures for node in checked)]


def update_cordons(pool: Sequence[Health], now_s: float, max_cordoned: float = MAX_CORDONED) -> None:
    """Begin and end the automatic cordons of a pool's nodes.

    Args:
        max_cordoned: The largest fraction to cordon. Unless it is 0, it allows one node. The last node always stays.
    """
    ignored = list_broken_checks(pool)
    for health in pool:
        if health.failures:
            health.weigh_failures(ignored)
    usable = [health for health in pool if not health.is_held]
    limit = min(len(usable) - 1, max(max_cordoned > 0, int(max_cordoned * len(usable))))
    blamed = []
    for health in usable:
        blame = health.find_blame(now_s)
        if blame.reason:
            blamed.append((health, blame))
        elif health.cordon:
            health.end_cordon(now_s)
    blamed.sort(key=lambda pair: (not pair[1].is_proven, not pair[0].cordon))
    for position, (health, blame) in enumerate(blamed):
        health.cordon = blame.reason if position < limit else ""
