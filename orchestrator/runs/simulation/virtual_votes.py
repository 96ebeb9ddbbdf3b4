"""The votes of a process group on a virtual clock. All members' ballots are filled from their passes' drawn times."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial
from math import inf
from typing import NamedTuple

from msgspec.structs import replace

from ripieno._shared.ballots import Ballot, Gradient, Note, Position, Rule, Votes, is_met
from ripieno.orchestrator.engine.core.messages import Failure, Late, Work
from ripieno.trainers.errors import ExchangeAborted, ReplicasDiffer

FINISHED = {"finished": 1.0}
"""The metrics of a dropped pass that ran to its end. Its gradient is never computed."""


@dataclass(eq=False, slots=True)
class VirtualPass:
    """The forward and backward pass of one batch, with times on the virtual clock.

    Attributes:
        ready_s: When it may be counted. If that is before `ended_s`, it is announced at the start of its backward.
        hang_s: Its time limit.
        metrics: None until its gradient is computed, which happens in the first vote that finds it ready.
        failure: Known from that vote on.
        backward_failure: Becomes `failure` once it has been in a sum.
    """

    work: Work
    batch: int
    is_retry: bool
    opened_s: float
    started_s: float
    ready_s: float
    ended_s: float
    hang_s: float
    metrics: dict[str, float] | None = None
    failure: Failure | None = None
    backward_failure: Failure | None = None

    @property
    def is_streamed(self) -> bool:
        return self.ready_s < self.ended_s

    @property
    def hangs(self) -> bool:
        return self.started_s + self.hang_s < self.ended_s

    def describe(self) -> Gradient:
        metrics = FINISHED if self.metrics is None else self.metrics
        started_s = self.started_s - self.opened_s
        return Gradient(self.batch, self.work.round, started_s, self.ready_s - self.opened_s, metrics, self.is_retry)


@dataclass(eq=False, slots=True)
class VirtualMember:
    """A worker's compute thread, and the facts that its ballots carry.

    Attributes:
        passes: Those of the open step, in the order in which they run.
        dropped: Those that had begun when they were dropped, until a vote has reported their end.
        inherited: Those of an earlier process group, whose end no vote reports.
        failed: The latest pass that failed while a step of this lease waited for it.
        position: That of a script's rank.
    """

    passes: list[VirtualPass] = field(default_factory=list)
    dropped: list[VirtualPass] = field(default_factory=list)
    inherited: list[VirtualPass] = field(default_factory=list)
    failed: VirtualPass | None = None
    checksum: float | None = None
    statistics: Mapping[str, float] = field(default_factory=dict)
    position: Position | None = None

    @property
    def free_s(self) -> float:
        """When it can begin another pass."""
        passes = self.inherited + self.dropped + self.passes
        return max([own.ended_s for own in passes]) if passes else 0.0

    def list_running(self, now_s: float) -> list[VirtualPass]:
        """Return the dropped passes that have not ended yet."""
        return [own for own in self.inherited + self.dropped if own.ended_s > now_s]

    def drop_passes(self, now_s: float, keep: Sequence[Gradient] = ()) -> None:
        """Give up the passes of the open step, except these."""
        if len(keep) == len(self.passes):
            return
        batches = {gradient.batch for gradient in keep}
        for own in self.passes:
            if own.batch in batches or own.started_s > now_s or own.failure is not None:
                continue
            if own.work.late is Late.INTERRUPT and own.ended_s > now_s:
                own.ready_s = own.ended_s = now_s
                own.metrics = {}
            self.dropped.append(own)
        self.passes = [own for own in self.passes if own.batch in batches]


class Outlook(NamedTuple):
    """The times at which those fields of a member's ballot change that `is_met` reads.

    Attributes:
        done_s: It has no pending pass from then on.
        done: Its ballot from then on.
        caught_up_s: It runs no dropped pass from then on.
        retried_s: It has no pending retry from then on.
    """

    done_s: float
    done: Ballot
    is_backup: bool
    caught_up_s: float = -inf
    retried_s: float = -inf


class VirtualVotes(Votes):
    """The votes of all members at once. A vote takes no time, and happens as soon as it would end the wait.

    Methods that vote raise `ExchangeAborted` and `ReplicasDiffer`, as those of `QuorumAllReduce` do.

    Attributes:
        compute: Sets the metrics or the failure of a rank's pass.
        broken_s: When a member is lost. No vote or sum ends from then on.
        hung: The rank and pass that have broken the group by exceeding their time limit.
    """

    def __init__(self, members: Sequence[VirtualMember]) -> None:
        self.now_s = 0.0
        super().__init__()
        self.members = members
        self.compute: Callable[[int, VirtualPass], None] = lambda rank, own: None
        self.broken_s = inf
        self.hung: tuple[int, VirtualPass] | None = None
        self._withdrawn: list[VirtualPass] = []
        self._may_hang = any(own.hangs for _, own in self._iter_passes())

    @property
    def size(self) -> int:
        return len(self.members)

    def read_clock_s(self) -> float:
        return self.now_s

    def add(self, rank: int, own: VirtualPass) -> None:
        """Queue a pass of the open step on a member."""
        self.members[rank].passes.append(own)
        self._may_hang |= own.hangs

    def advance(self, time_s: float) -> None:
        """Move the clock. Raise ExchangeAborted, with the clock at that moment, if the group breaks before."""
        for rank, own in self._iter_passes() if self._may_hang else ():
            limit_s = own.started_s + own.hang_s
            if limit_s < min(own.ended_s, self.broken_s) and limit_s <= time_s:
                self.broken_s = limit_s
                self.hung = rank, own
        self.now_s = max(self.now_s, min(time_s, self.broken_s))
        if self.broken_s <= time_s:
            raise ExchangeAborted("a member of the process group is lost")

    def await_backward(self, stall_s: Mapping[int, float]) -> None:
        """Wait as a sum does: until the counted passes have ended, or exceeded their rank's limit."""
        end_s = self.now_s
        for rank, member in enumerate(self.members):
            for own in member.passes:
                limit_s = self.now_s + stall_s.get(rank, inf)
                if own.ended_s > limit_s or own.backward_failure is not None:
                    self._withdrawn.append(own)
                end_s = max(end_s, min(own.ended_s, limit_s))
        self.advance(end_s)

    def _iter_passes(self) -> Iterator[tuple[int, VirtualPass]]:
        for rank, member in enumerate(self.members):
            for own in (*member.inherited, *member.dropped, *member.passes):
                yield rank, own

    def _vote_until_met(self, rule: Rule, active: int) -> None:
        while True:
            moments_s = {own.ready_s for member in self.members for own in member.passes}
            moments_s.add(self.opened_s + rule.deadline_s)
            future_s = [self.now_s, *sorted(time_s for time_s in moments_s if self.now_s < time_s < inf)]
            outlooks = [
                self._look_ahead(member, rule, rank in rule.backups) for rank, member in enumerate(self.members)
            ]
            index = bisect_left(future_s, True, key=partial(self._would_be_met, outlooks, rule))
            met_s = future_s[index] if index < len(future_s) else inf
            self.advance(min(met_s, self._find_progress_vote_s(outlooks)) if rule.takes_over else met_s)
            self._vote(rule)
            if rule.ends_wait(self.ballots):  # not if a pass has turned out to fail
                return

    def _find_progress_vote_s(self, outlooks: Sequence[Outlook]) -> float:
        """Return the time of the next vote that could lead to a take-over, for which some member must be done."""
        first_s = min((outlook.done_s for outlook in outlooks if outlook.done_s > -inf), default=self.now_s)
        return max(first_s, self.now_s + self._choose_progress_s(self.now_s - self.opened_s))

    def _look_ahead(self, member: VirtualMember, rule: Rule, is_backup: bool) -> Outlook:
        done_s = retried_s = -inf
        is_ready = False
        for own in member.passes:
            if own.failure is None:
                done_s = max(done_s, own.ready_s)
                is_ready = is_ready or own not in self._withdrawn
                if own.is_retry and rule.awaits_retries:
                    retried_s = max(retried_s, own.ready_s)
        done = _sketch_ballot(rule.wait_for, rule.at_least, is_backup, is_ready=is_ready)
        if retried_s == -inf:
            return Outlook(done_s, done, is_backup)
        caught_up_s = max((own.ended_s for own in member.list_running(self.now_s)), default=-inf)
        return Outlook(done_s, done, is_backup, caught_up_s, retried_s)

    def _would_be_met(self, outlooks: Sequence[Outlook], rule: Rule, time_s: float) -> bool:
        """Return whether a vote at this time would end the wait, without the cost of filling its ballots."""
        is_overdue = time_s >= self.opened_s + rule.deadline_s
        pending = _sketch_pending_ballots(rule.wait_for, rule.at_least, is_overdue)
        return is_met(
            [
                done if done_s <= time_s else pending[is_backup][caught_up_s <= time_s < retried_s]
                for done_s, done, is_backup, caught_up_s, retried_s in outlooks
            ]
        )

    def _vote_finally(self, rule: Rule) -> None:
        """Do nothing, because no time has passed since the last vote."""

    def _drop_unready(self) -> None:
        for member, ballot in zip(self.members, self.ballots, strict=True):
            member.drop_passes(self.now_s, ballot.ready)

    def _confirm_sum(self, rule: Rule) -> None:
        for own in self._withdrawn:
            own.failure = own.backward_failure
            if own.failure is None:  # it has stalled, and is pending until it ends
                own.ready_s = own.ended_s
        self._vote(rule)
        self._withdrawn = []

    def _close_step(self) -> None:
        for member in self.members:
            member.passes = []

    def _vote(self, rule: Rule) -> None:
        now_s = self.now_s
        for rank, member in enumerate(self.members):
            for own in member.passes:
                if own.ready_s <= now_s and own.metrics is None and own.failure is None:
                    self.compute(rank, own)
                if own.failure is not None:
                    member.failed = own
        self.advance(now_s)
        agree = self._count(self._fill_ballots(rule, now_s))
        for member in self.members:
            if member.dropped:
                member.dropped = [own for own in member.dropped if own.ended_s > now_s]
            if not agree:
                member.checksum = None
        if not agree:
            raise ReplicasDiffer("the workers have different weights")

    def _fill_ballots(self, rule: Rule, now_s: float) -> list[Ballot]:
        return [self._fill_ballot(rank, member, rule, now_s) for rank, member in enumerate(self.members)]

    def _fill_ballot(self, rank: int, member: VirtualMember, rule: Rule, now_s: float) -> Ballot:
        behind = member.list_running(now_s) if member.dropped or member.inherited else []
        running = next((own for own in behind if own.started_s <= now_s), None) if behind else None
        ready = []
        pending = streaming = has_retry = False
        for own in member.passes:
            if own.failure is not None:
                continue
            if running is None and own.started_s <= now_s < own.ended_s:
                running = own
            if own.ready_s > now_s:
                pending = True
                has_retry |= own.is_retry
            elif own not in self._withdrawn:
                ready.append(own.describe())
                streaming |= own.is_streamed
        return Ballot(
            ready=ready,
            late=[own.describe() for own in member.dropped if own.ended_s <= now_s] if member.dropped else [],
            pending=pending,
            streaming=streaming,
            required=rule.awaits_retries and not behind and has_retry,
            backup=rank in rule.backups,
            overdue=now_s >= self.opened_s + rule.deadline_s,
            behind=bool(behind),
            busy_s=0.0 if running is None else now_s - running.started_s,
            elapsed_s=now_s - self.opened_s,
            wait_for=rule.wait_for,
            at_least=rule.at_least,
            checksum=member.checksum,
            stopping=self.stopping or member.failed is not None,
            note=self.note,
            statistics=member.statistics,
            position=member.position,
        )


@lru_cache
def _sketch_ballot(wait_for: int, at_least: int, is_backup: bool, *, is_ready: bool) -> Ballot:
    """Return a ballot of a member without a pending pass, in which only the fields that `is_met` reads are true."""
    return Ballot(
        ready=[Gradient(0, 0, 0.0, 0.0, {})] if is_ready else [],
        late=[],
        pending=False,
        streaming=False,
        required=False,
        backup=is_backup,
        overdue=False,
        behind=False,
        busy_s=0.0,
        elapsed_s=0.0,
        wait_for=wait_for,
        at_least=at_least,
        checksum=None,
        stopping=False,
        note=Note(),
        statistics={},
    )


@lru_cache
def _sketch_pending_ballots(wait_for: int, at_least: int, is_overdue: bool) -> list[list[Ballot]]:
    """Return such ballots of a member with a pending pass, indexed by `backup` and then by `required`."""
    idle = _sketch_ballot(wait_for, at_least, False, is_ready=False)
    return [
        [
            replace(idle, pending=True, overdue=is_overdue, backup=backup, required=required)
            for required in (False, True)
        ]
        for backup in (False, True)
    ]
