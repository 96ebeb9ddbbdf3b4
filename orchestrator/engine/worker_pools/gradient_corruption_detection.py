"""Detection of silent data corruption: in sampled steps, all workers also compute one and the same gradient.

A gradient depends only on its inputs and its work id, so workers of the same type must return the same bits.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

import structlog

from ripieno.orchestrator.engine.core.messages import (
    AUDIT,
    AUDIT_MACHINE,
    LEASE,
    RESIDENT,
    SENT_LATER,
    STOP_AFTER,
    Assignment,
    Counts,
    Result,
    Work,
)
from ripieno.orchestrator.engine.worker_pools.executor_interface import ONLY_OUTPUTS

log = structlog.get_logger(__name__)

AUDITED_KINDS = ("gradient", "local_steps")


class Verdict(NamedTuple):
    """The outcome of one audit among workers of one type.

    Attributes:
        majority: The workers that agree, if they are more than half.
        others: The remaining workers.
    """

    step: int
    majority: list[str]
    others: list[str]

    def report(self) -> dict[str, str]:
        """Log the verdict, and return the reason for each worker that it shows to be wrong."""
        if not self.others:
            log.info("audit_passed", step=self.step, workers=self.majority)
        elif not self.majority:
            reason = (
                "these workers computed different gradients for the same batch, and no majority shows which is right. "
                "The run continues with all of them; check their hardware"
            )
            log.error("audit_failed", step=self.step, workers=self.others, reason=reason)
            return {}
        reason = f"this worker's gradient of the same batch differs from that of {', '.join(self.majority)}"
        for worker in self.others:
            log.error("audit_failed", step=self.step, worker=worker, reason=reason)
        return dict.fromkeys(self.others, reason)


@dataclass(slots=True)
class _Audit:
    work: Work
    requested: set[str] = field(default_factory=set)
    pending: int = 0
    checksums: defaultdict[float, dict[str, float]] = field(default_factory=lambda: defaultdict(dict))  # by type


class GradientAuditor:
    """Makes the audits of every `every`-th step, from the first, and compares their results. None disables it."""

    def __init__(self, every: int | None) -> None:
        self._every = every
        self._latest: _Audit | None = None
        self._running: dict[int, _Audit] = {}  # by attempt

    def make_audit(self, assignment: Assignment, attempts: Iterator[int]) -> Assignment | None:
        """Return the audit that the worker should run just before this assignment, which keeps its weights alive."""
        work, worker, _ = assignment
        if work.kind == LEASE and isinstance(params := work.params.get(AUDIT), dict):
            work = work._replace(kind="gradient", params=params, timeout_s=None)
        if self._every is None or work.kind not in AUDITED_KINDS or (work.round - 1) % self._every:
            return None
        if self._latest is None or self._latest.work.round < work.round:
            self._latest = _Audit(_without_worker_state(work))
        audit = self._latest
        is_current = audit.work.round == work.round and audit.work.inputs.get("weights") == work.inputs.get("weights")
        if worker in audit.requested or not is_current:
            return None
        audit.requested.add(worker)
        audit.pending += 1
        self._running[attempt := next(attempts)] = audit
        return Assignment(audit.work, worker, attempt)

    def is_audit(self, result: Result) -> bool:
        return result.attempt in self._running

    def record(self, result: Result) -> Iterator[Verdict]:
        """Record an audit's result, and yield the verdicts once none is pending. A failed audit does not count."""
        audit = self._running.pop(result.attempt)
        audit.pending -= 1
        if result.failure is None and AUDIT in result.metrics:
            audit.checksums[result.metrics[AUDIT_MACHINE]][result.worker] = result.metrics[AUDIT]
        for checksums in () if audit.pending else audit.checksums.values():
            if len(checksums) > 1:
                ((common, votes),) = Counter(checksums.values()).most_common(1)
                majority = sorted(
                    name for name, checksum in checksums.items() if checksum == common and 2 * votes > len(checksums)
                )
                others = sorted(checksums.keys() - majority)
                for name in others if majority else ():
                    del checksums[name]  # so that a late result does not report it again
                yield Verdict(audit.work.round, majority, others)


def _without_worker_state(work: Work) -> Work:
    """Return the audit of a work item: its gradient or first local step, from nothing but the weights."""
    params = {name: value for name, value in work.params.items() if name not in ("compression", SENT_LATER)}
    params |= {AUDIT: True, ONLY_OUTPUTS: [], **({STOP_AFTER: 1} if STOP_AFTER in params else {})}
    if isinstance(resident := params.get(RESIDENT), dict):
        params[RESIDENT] = {name: value for name, value in resident.items() if name != "inner"}
    inputs = {name: ref for name, ref in work.inputs.items() if name == "weights"}
    return work._replace(inputs=inputs, params=params, counts=Counts.TRANSFER)
