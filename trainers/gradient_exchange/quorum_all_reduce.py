"""An all-reduce whose members agree among themselves on which gradients a step waits for.

Each member has a compute thread, which runs passes, and an exchange thread, which votes and sums. A vote is an
all-gather of small ballots on the CPU. All members draw the same conclusion from the same ballots, so their clocks need
not agree. A member whose gradient is not counted adds zeros, and delays nobody.

A pass may be announced when its backward begins, so that the sum overlaps with it. If it then fails or stalls, its
member completes the sum anyway and says so in one more vote. All members then repeat the sum without it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from math import inf
from threading import Condition
from time import perf_counter
from typing import NamedTuple, TypeAlias

import msgspec

from ripieno.trainers.errors import BackwardTimeout, ReplicasDiffer
from ripieno.trainers.gradient_exchange.backward_overlap import LocalGradient
from ripieno.trainers.gradient_exchange.process_group import Group

MAX_SILENCE_S = 2.0
"""A member votes at least this often, so that a long pass can be told from a broken link."""

POLLS, MIN_POLL_S = 16, 0.001
"""A member that the others may not need votes about this often per step."""


class Rule(NamedTuple):
    """The condition for ending a step's wait.

    Attributes:
        wait_for: The number of members to wait for, not counting the backups.
        deadline_s: Seconds into the step after which `at_least` members are enough.
        backups: The ranks that are counted only if they are in time.
        awaits_retries: Wait for every retry, even past the deadline.
    """

    wait_for: int
    deadline_s: float = inf
    at_least: int = 1
    backups: frozenset[int] = frozenset()
    awaits_retries: bool = True


class Gradient(NamedTuple):
    """A pass as the other members see it. Times are seconds into its step; `metrics` is empty if it was interrupted."""

    batch: int
    step: int
    started_s: float
    ready_s: float
    metrics: dict[str, float]


class Ballot(msgspec.Struct, array_like=True, gc=False):
    """One member's state. The rule of rank 0 holds for all."""

    ready: list[Gradient]
    late: list[Gradient]  # dropped passes that have ended since its last ballot
    pending: bool  # some pass of this step is not ready
    streaming: bool  # some ready pass was announced before its end
    required: bool
    backup: bool
    overdue: bool
    behind: bool  # it is still running a dropped pass
    busy_s: float  # age of its running pass
    elapsed_s: float
    wait_for: int
    at_least: int
    checksum: float | None
    stopping: bool
    note: Mapping[str, float]


@dataclass(eq=False, slots=True)
class Pass:
    """The forward and backward pass of one batch on this member."""

    batch: int
    step: int
    opened_s: float
    is_retry: bool
    hang_s: float
    started_s: float | None = None
    ready_s: float | None = None
    metrics: dict[str, float] = field(default_factory=dict)
    streamed: LocalGradient | None = None
    error: BaseException | None = None
    ended: bool = False
    stalled: bool = False
    dropped: bool = False

    @property
    def is_pending(self) -> bool:
        return self.error is None and not self.ended and (self.ready_s is None or self.stalled)

    def describe(self) -> Gradient:
        assert self.started_s is not None
        assert self.ready_s is not None
        metrics = self.metrics | (self.streamed.metrics if self.streamed else {})
        return Gradient(self.batch, self.step, self.started_s - self.opened_s, self.ready_s - self.opened_s, metrics)


Counted: TypeAlias = Sequence[tuple[int, Gradient]]
"""A step's gradients with the ranks that hold them, in order of batch."""

_decode = msgspec.msgpack.Decoder(Ballot).decode


class QuorumAllReduce:
    """One member's side of the protocol. The compute thread calls `run` and `announce`, the exchange thread the rest.

    Methods that vote must be called by all members. They raise `ExchangeAborted` and `ReplicasDiffer`.

    Args:
        group: The members.
        previous: That of this member's previous group, whose dropped pass may still be running.
        changed: The lock of the passes, if they outlive the group.

    Attributes:
        checksum: Of this member's weights, if known. Every vote compares it.
        hang_s: The time limit of new passes, even dropped ones. A member that exceeds it raises `BackwardTimeout`.
        stopping: Set it on one member, and all have it set after the next vote. A failed pass sets it too.
        note: Numbers that this member's ballots carry to the others.
        failed: The latest pass that failed while a step waited for it.
        ballots: Those of the latest vote, by rank.
        voted_s: When that vote ended, by `perf_counter`.
        late: The dropped passes that have ended, with their ranks. The caller empties it.
        missed: The ranks that had begun a pass of this step when it was dropped.
        stalled: Those of them whose pass had been counted at first.
    """

    def __init__(self, group: Group, previous: QuorumAllReduce | None = None, changed: Condition | None = None) -> None:
        self.group, self.hang_s, self.stopping = group, inf, False
        self.checksum: float | None = None
        self.note: Mapping[str, float] = {}
        self.failed: Pass | None = None
        self.ballots: list[Ballot] = []
        self.late: list[tuple[int, Gradient]] = []
        self.missed: set[int] = set()
        self.stalled: set[int] = set()
        self.opened_s = self.met_s = self.voted_s = perf_counter()
        self._step, self._usual_wait_s = 0, 0.0
        self._changed = changed or Condition()  # guards the passes
        self._passes: list[Pass] = []
        self._closing = False  # no pass may begin, because the last ballot says that it has not
        self._dropped: list[Pass] = []
        self._running: Pass | None = previous._running if previous else None

    def open_step(self, step: int) -> None:
        """Start the clock of a step."""
        self._step, self.opened_s, self.missed, self._passes = step, perf_counter(), set(), []

    def add(self, batch: int, *, is_retry: bool = False) -> Pass:
        """Return a new pass of this step, for the compute thread. `is_retry`: its batch has been dropped before."""
        self._passes.append(Pass(batch, self._step, self.opened_s, is_retry, self.hang_s))
        return self._passes[-1]

    def adopt(self, own: Pass | None) -> None:
        """Make this the step's only pass, which may have begun in an earlier group. None: this member has no batch."""
        with self._update():
            self._passes = [own] if own and not own.dropped else []

    def run(self, own: Pass, compute: Callable[[], Mapping[str, float]]) -> None:
        """Call `compute`, which returns the pass's metrics, unless the pass was dropped. Its errors propagate."""
        with self._changed:
            self._changed.wait_for(lambda: own.dropped or not self._closing)
            if own.dropped:
                return
            self.begin(own)
        try:
            metrics = compute()
            own.metrics = own.metrics or dict(metrics)
        except BaseException as error:
            own.error = error
            raise
        finally:
            self.end(own)

    def begin(self, own: Pass) -> None:
        """Start the clock of a pass. With `end`, this replaces `run` where a pass is not one function call."""
        own.started_s, self._running = perf_counter(), own

    def end(self, own: Pass) -> None:
        with self._update():
            own.ended, self._running = True, None
            own.ready_s = perf_counter() if own.ready_s is None or own.stalled else own.ready_s

    def announce(self, own: Pass, metrics: Mapping[str, float], gradient: LocalGradient) -> None:
        """Let a running pass be counted from now on. Its backward publishes to `gradient`."""
        with self._update():
            gradient.may_withdraw = True
            own.metrics, own.streamed, own.ready_s = dict(metrics), gradient, perf_counter()

    def poll(self, wait_for: int) -> None:
        """Vote until this many members are ready, which may be 0. It gives all the same facts to choose a rule from."""
        self._vote_until_met(Rule(wait_for, awaits_retries=False), self.group.size)

    def reduce(
        self,
        rule: Rule,
        active: int,
        average: Callable[[Counted], None],
        *,
        skips_stalled: bool = True,
        confirms: bool = False,
        replace: Callable[[], None] | None = None,
    ) -> Counted:
        """Agree on the step's gradients, drop the others, and average. Return them; none if all passes failed.

        Args:
            rule: When to stop waiting.
            active: The number of members that have a pass.
            average: Runs the all-reduce; see `gradient_averaging.average`. Its last result is the valid one.
            skips_stalled: Drop an announced pass that exceeds its gradient's `timeout_s`, instead of awaiting its end.
            confirms: Always vote after the sum, as is needed if `average` sets `checksum`.
            replace: Called after passes were dropped, to `add` their batches on other members.
        """
        counted: Counted = ()
        self.stalled = set()
        while True:
            self._vote_until_met(rule, active)
            if any(ballot.pending for ballot in self.ballots):
                self._closing = True
                self._vote(rule)  # they may have become ready while the others waited
            pending = {rank for rank, ballot in enumerate(self.ballots) if ballot.pending}
            self.missed |= {rank for rank in pending if not self.ballots[rank].behind}
            self.stalled |= pending & {rank for rank, _ in counted}
            self.drop(keep={gradient.batch for gradient in self.ballots[self.group.rank].ready})
            rule, self.met_s = Rule(self.group.size), perf_counter()
            if pending and replace is not None:
                replace()
                continue
            if counted := self._list_counted():
                average(counted)
                if confirms or any(ballot.streaming for ballot in self.ballots):
                    self._vote(rule, withdrawn=self._take_withdrawn())
            if len(confirmed := self._list_counted()) == len(counted):
                self._passes = []
                self._usual_wait_s = min(self.met_s - self.opened_s, 2 * self._usual_wait_s or inf)
                return confirmed
            rule = Rule(self.group.size, 0.0 if skips_stalled else inf)

    def drop(self, keep: set[int]) -> None:
        """Give up this member's passes, except those of these batches."""
        with self._update():
            self._closing = False
            for own in (own for own in self._passes if own.batch not in keep):
                own.dropped = True
                if own.streamed:
                    own.streamed.dropped = True
                if own.started_s is not None and own.error is None:
                    self._dropped.append(own)
            self._passes = [own for own in self._passes if not own.dropped]

    @contextmanager
    def _update(self) -> Iterator[None]:
        with self._changed:
            yield
            self._changed.notify_all()

    def _list_counted(self) -> Counted:
        found = ((rank, gradient) for rank, ballot in enumerate(self.ballots) for gradient in ballot.ready)
        return sorted(found, key=lambda item: item[1].batch)

    def _take_withdrawn(self) -> list[Pass]:
        """Return the passes that were incomplete in the last sum. One that stalled is pending until it ends."""
        withdrawn = []
        for own in self._passes:
            if own.streamed and (error := own.streamed.withdrawn):
                own.stalled, own.streamed.withdrawn = isinstance(error, BackwardTimeout), None
                if not own.stalled:
                    own.error = error
                withdrawn.append(own)
        return withdrawn

    def _vote_until_met(self, rule: Rule, active: int) -> None:
        is_backup = self.group.rank in rule.backups
        is_needed, wait_s = not is_backup and rule.wait_for >= active - len(rule.backups), 0.0
        while True:
            elapsed_s = perf_counter() - self.opened_s
            poll_s = max(max(self._usual_wait_s, elapsed_s) / POLLS, MIN_POLL_S)
            if is_needed and elapsed_s < rule.deadline_s:
                wait_s = rule.deadline_s - elapsed_s
            with self._changed:
                self._changed.wait_for(lambda: not self._list_pending(), min(wait_s, MAX_SILENCE_S))
            self._vote(rule)
            if _is_met(self.ballots):
                return
            wait_s = poll_s

    def _list_pending(self) -> list[Pass]:
        return [own for own in self._passes if own.is_pending]

    def _vote(self, rule: Rule, withdrawn: Sequence[Pass] = ()) -> None:
        with self._changed:
            ballot = self._fill_ballot(rule, withdrawn)
        self.ballots = list(map(_decode, self.group.gather(msgspec.msgpack.encode(ballot))))
        self.voted_s = perf_counter()
        self.late += [(rank, gradient) for rank, other in enumerate(self.ballots) for gradient in other.late]
        self.stopping = any(other.stopping for other in self.ballots)
        if len({other.checksum for other in self.ballots} - {None}) > 1:
            self.checksum = None
            raise ReplicasDiffer("the workers have different weights")

    def _fill_ballot(self, rule: Rule, withdrawn: Sequence[Pass]) -> Ballot:
        now_s, running = perf_counter(), None if self._running and self._running.ended else self._running
        busy_s = now_s - running.started_s if running and running.started_s else 0.0
        if running and busy_s > running.hang_s:
            running.error = BackwardTimeout(
                f"a gradient has taken over {running.hang_s:.3g} s; check the task for hangs"
            )
            self.failed = running
            raise running.error
        self.failed = next((own for own in self._passes if own.error), self.failed)
        ready = [own for own in self._passes if not (own.is_pending or own.error or own in withdrawn)]
        late = [own.describe() for own in self._dropped if own.ended]
        self._dropped = [own for own in self._dropped if not own.ended]
        pending, behind = self._list_pending(), running is not None and running.dropped
        return Ballot(
            ready=[own.describe() for own in ready],
            late=late,
            pending=bool(pending),
            streaming=any(own.streamed for own in ready),
            required=rule.awaits_retries and not behind and any(own.is_retry for own in pending),
            backup=self.group.rank in rule.backups,
            overdue=now_s - self.opened_s >= rule.deadline_s,
            behind=behind,
            busy_s=busy_s,
            elapsed_s=now_s - self.opened_s,
            wait_for=rule.wait_for,
            at_least=rule.at_least,
            checksum=self.checksum,
            stopping=self.stopping or self.failed is not None,
            note=self.note,
        )


def _is_met(ballots: Sequence[Ballot]) -> bool:
    pending = [ballot for ballot in ballots if ballot.pending]
    if not pending or any(ballot.required for ballot in pending):
        return not pending
    rule, done = ballots[0], [ballot for ballot in ballots if ballot.ready and not ballot.pending]
    if any(ballot.overdue for ballot in pending) and len(done) >= min(rule.at_least, rule.wait_for):
        return True
    only_backups = bool(done) and all(ballot.backup for ballot in pending)
    return only_backups or sum(not ballot.backup for ballot in done) >= rule.wait_for
