"""The rules that blame a node for faults, take it out of service and let it return. Times are arguments.

What a run reports can be wrong: its script may fail everywhere, or only print the text of a hardware error. So the same
failure elsewhere clears a node, every automatic cordon ends by itself, and only a part of a pool is ever cordoned.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Literal, NamedTuple, TypeAlias

from msgspec import Struct

HOUR_S = 3600.0
DAY_S = 24 * HOUR_S
MEMORY_S = 7 * DAY_S
"""Time for which faults and cordons are remembered."""

SUSPICION_S = 900.0
CORDON_S = HOUR_S
"""The length of a first cordon, before and after the work has succeeded elsewhere. It doubles with each relapse."""

RECHECK_S = 600.0
"""Interval between the checks of a node whose check fails."""

MAX_CORDONED = 0.25
MAX_FAULTS = 20
MAX_START_FAULTS = 100  # each keeps a run away, and an empty node attracts many
MAX_LOSSES = 3
"""A node that leaves the cluster this often in an hour is cordoned."""

FaultKind: TypeAlias = Literal["hardware", "device", "error", "start"]
"""A clear hardware error, a device error that code can cause too, another failure of a command, or a failed start."""

REPEATS: Mapping[FaultKind, int] = {"device": 2, "error": 3}
"""The number of different pieces of work that must fail on a node within a day, and succeed elsewhere."""

OrderMode: TypeAlias = Literal["", "cordon", "drain", "release", "force"]
"""An operator's request. "force" releases a node without its check."""


class Fault(Struct, omit_defaults=True):
    """A failure on a node.

    Attributes:
        work: What failed within the run, such as "command" or "trial 7".
        gpus: Such as "0,1".
        verdict: "confirmed" if the work then succeeded elsewhere, "dismissed" if the node is not at fault, and "served"
            once the node has returned to service.
        judged_s: Time of the verdict.
    """

    at_s: float
    kind: FaultKind
    run: str
    work: str
    gpus: str = ""
    message: str = ""
    verdict: Literal["open", "confirmed", "dismissed", "served"] = "open"
    judged_s: float = 0.0

    @property
    def counts(self) -> bool:
        return self.verdict in ("open", "confirmed")

    @property
    def is_open_start(self) -> bool:
        return self.kind == "start" and self.verdict == "open"

    @property
    def is_undecided(self) -> bool:
        """True until the work succeeds. Two nodes with a GPU error each may have cleared each other wrongly."""
        is_doubtful = self.verdict == "dismissed" and self.kind != "error" and not self.judged_s
        return self.verdict == "open" or is_doubtful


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
        losses_s: When it left the cluster, within an hour of the last time.
        returns_s: When its automatic cordons expired.
        probation_s: The time until which it is used last.
        cordon: The reason for its automatic cordon, or "".
        is_held: An operator has taken it out of service.
        is_returning: It returns to service unless its check fails.
        check_due_s: When its next check is due, if one is.
        check_failure: Why its last check failed, or "".
        check_problem: Why its last check had no result, or "".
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

    @property
    def is_in_service(self) -> bool:
        return not (self.cordon or self.is_held or self.is_returning)

    def find_blame(self, now_s: float) -> Blame:
        if self.check_failure:
            return Blame(self.check_failure, is_proven=True)
        if not (self.faults or self.losses_s):
            return Blame()

        def is_recent(at_s: float, first_cordon_s: float) -> bool:
            return bool(now_s < at_s + min(DAY_S, first_cordon_s * 2 ** len(self.returns_s)))

        confirmed = [fault for fault in self.faults if fault.verdict == "confirmed"]
        for fault in reversed(confirmed):
            same_day = (other for other in confirmed if 0 <= fault.judged_s - other.judged_s < DAY_S)
            repeats = len({(other.run, other.work) for other in same_day if other.kind == fault.kind})
            if repeats >= REPEATS.get(fault.kind, 1) and is_recent(fault.judged_s, CORDON_S):
                times = (
                    "" if fault.kind not in REPEATS else f"{repeats} failures of work that succeeded elsewhere; last, "
                )
                return Blame(times + describe_fault(fault), is_proven=True)
        losses = sum(at_s > self.losses_s[-1] - HOUR_S for at_s in self.losses_s)
        if losses >= MAX_LOSSES and is_recent(self.losses_s[-1], SUSPICION_S):
            return Blame(f"the node left the cluster {losses} times within an hour", is_proven=True)
        for fault in reversed(self.faults):
            if fault.kind == "hardware" and fault.verdict == "open" and now_s < fault.at_s + SUSPICION_S:
                return Blame(describe_fault(fault))
            if fault.is_open_start and is_recent(fault.at_s, SUSPICION_S) and self._is_unserved(fault):
                return Blame(describe_fault(fault))
        return Blame()

    def _is_unserved(self, fault: Fault) -> bool:
        """Return whether no cordon has expired since a fault."""
        return not self.returns_s or fault.at_s > self.returns_s[-1]

    def explain_suspicion(self, now_s: float) -> str:
        """Return why the node is used last, or ""."""
        for fault in reversed(self.faults):
            if fault.counts and now_s < fault.at_s + DAY_S and (fault.kind != "error" or fault.verdict == "confirmed"):
                return describe_fault(fault)
        if (errors := self._count_errors(now_s)) >= REPEATS["error"]:
            return f"the last {errors} commands on the node failed"
        return "the node returned to service less than a day ago" if now_s < self.probation_s else ""

    def list_avoiding_runs(self, now_s: float) -> set[str]:
        """Return the runs that should wait for another node, after a recent failure on this one."""
        repeats_errors = self._count_errors(now_s) > 1
        recent = (fault for fault in self.faults if now_s < fault.at_s + (DAY_S if fault.kind == "start" else HOUR_S))
        suspicious = (fault for fault in recent if fault.counts or fault.is_undecided)
        return {fault.run for fault in suspicious if fault.kind != "error" or repeats_errors}

    def _count_errors(self, now_s: float) -> int:
        return sum(fault.kind == "error" and fault.counts and now_s < fault.at_s + HOUR_S for fault in self.faults)

    def record_loss(self, now_s: float) -> None:
        recent_s = [at_s for at_s in self.losses_s if at_s > now_s - HOUR_S]
        self.losses_s = [*recent_s, now_s][-MAX_FAULTS:]

    def record_return(self, now_s: float) -> None:
        """Note that the node has joined the cluster again. Relapses are most frequent in the day after that."""
        self.probation_s = now_s + DAY_S
        self._begin_return(now_s)

    def record_check(self, now_s: float, failure: str = "", problem: str = "") -> None:
        """Note the end of a check. One with a `problem` had no result, so that the previous result stands."""
        if problem:
            failure = self.check_failure
        self.check_failure = failure
        self.check_problem = problem
        self.check_due_s = now_s + RECHECK_S if failure else None
        self.is_returning = False
        if not failure and self.order.mode in ("release", "force"):
            self.is_held = False

    def follow_order(self, order: Order, now_s: float) -> None:
        self.order = order
        if order.mode in ("cordon", "drain"):
            self.is_held = True
            return
        self.is_held = not self.is_in_service
        self.check_failure = ""
        self._forgive(now_s, ("open", "confirmed"))
        self._begin_return(now_s)
        if order.mode == "force":
            self.record_check(now_s)

    def end_cordon(self, now_s: float) -> None:
        """End an automatic cordon whose reason has expired or was dismissed."""
        was_at_fault = any(fault.verdict == "confirmed" or fault.is_open_start for fault in self.faults)
        if was_at_fault or len(self.losses_s) >= MAX_LOSSES:
            self.returns_s = [*self.returns_s, now_s][-MAX_FAULTS:]
        self._forgive(now_s, ("confirmed",))  # the work of an open fault may still be waiting for another node
        self._begin_return(now_s)

    def forget(self, now_s: float) -> None:
        """Forget what is older than MEMORY_S."""
        self.faults = [fault for fault in self.faults if now_s < fault.at_s + MEMORY_S]
        self.losses_s = [at_s for at_s in self.losses_s if now_s < at_s + MEMORY_S]
        self.returns_s = [at_s for at_s in self.returns_s if now_s < at_s + MEMORY_S]

    def _forgive(self, now_s: float, verdicts: Collection[str]) -> None:
        self.cordon = ""
        self.losses_s = []
        for fault in self.faults:
            if fault.verdict in verdicts:
                fault.verdict = "served"
                self.probation_s = now_s + DAY_S

    def _begin_return(self, now_s: float) -> None:
        self.is_returning = True
        self.check_due_s = now_s


def describe_fault(fault: Fault) -> str:
    if fault.kind == "start":
        return f"run {fault.run} could not start: {fault.message}"
    place = f" on GPU {fault.gpus}" if fault.gpus else ""
    return f"run {fault.run} failed{place}: {fault.message}"


def record_fault(nodes: Mapping[str, Health], name: str, fault: Fault) -> None:
    """Add a fault to a node. If the same work failed in the same way elsewhere, both faults are dismissed."""
    for other_name, other in _find_faults(nodes, fault.run, fault.work):
        is_elsewhere = other_name != name or (other.gpus != fault.gpus and fault.kind != "error")
        if is_elsewhere and other.kind == fault.kind and other.verdict in ("open", "dismissed"):
            other.verdict = "dismissed"
            fault.verdict = "dismissed"
    health = nodes[name]
    health.faults.append(fault)
    is_start = fault.kind == "start"
    alike = [old for old in health.faults if (old.kind == "start") == is_start]
    if len(alike) > (MAX_START_FAULTS if is_start else MAX_FAULTS):
        # A flood of ordinary errors must not push out a hardware error.
        health.faults.remove(min(alike, key=lambda old: (old.counts, old.kind != "error")))
    if fault.kind != "error" and fault.counts:
        health.check_due_s = fault.at_s


def record_success(
    nodes: Mapping[str, Health], names: Collection[str], run: str, work: str, now_s: float, gpus: str = ""
) -> None:
    """Note that work has succeeded on the nodes `names`, which judges its earlier faults."""
    for name, fault in _find_faults(nodes, run, work):
        on_other_gpus = fault.kind != "error" and gpus and gpus != fault.gpus
        if fault.is_undecided and (name not in names or on_other_gpus):
            fault.verdict = "confirmed"
            fault.judged_s = now_s
            nodes[name].check_due_s = now_s
        elif fault.is_undecided and gpus:
            fault.verdict = "dismissed"
            fault.judged_s = now_s
    for name in nodes.keys() & names:
        for fault in nodes[name].faults:
            if fault.kind == "error" and fault.counts:
                fault.verdict = "dismissed"


def record_start(nodes: Mapping[str, Health], name: str, run: str, now_s: float) -> None:
    """Note that a run's worker has started on a node. That clears this node, and confirms the others' faults."""
    for other_name, fault in _find_faults(nodes, run, "start"):
        if other_name == name and (fault.counts or fault.is_undecided):
            fault.verdict = "dismissed"
            fault.judged_s = now_s
        elif fault.is_undecided:
            fault.verdict = "confirmed"
            fault.judged_s = now_s
            nodes[other_name].check_due_s = now_s


def _find_faults(nodes: Mapping[str, Health], run: str, work: str) -> list[tuple[str, Fault]]:
    faults = ((name, fault) for name, health in nodes.items() for fault in health.faults)
    return [(name, fault) for name, fault in faults if fault.run == run and fault.work == work]


def update_cordons(pool: Sequence[Health], now_s: float, max_cordoned: float = MAX_CORDONED) -> None:
    """Begin and end the automatic cordons of a pool's nodes.

    Args:
        max_cordoned: The largest fraction to cordon. Unless it is 0, it allows one node. The last node always stays.
    """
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
