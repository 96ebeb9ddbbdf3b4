"""One process's side of the votes of `ripieno._shared.ballots`: its passes, its two threads and the all-gather."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from math import inf
from threading import Condition
from time import perf_counter

import msgspec

from ripieno._shared.ballots import Ballot, Gradient, Position, Rule, Votes
from ripieno.trainers.errors import BackwardTimeout, ReplicasDiffer
from ripieno.trainers.gradient_exchange.backward_overlap import LocalGradient
from ripieno.trainers.gradient_exchange.process_group import Group

MAX_SILENCE_S = 2.0
"""A member votes at least this often, so that a long pass can be told from a broken link."""

POLLS = 16
"""A member that the others may not need votes about this often per step."""

MIN_POLL_S = 0.001


@dataclass(eq=False, slots=True)
class Pass:
    """The forward and backward pass of one batch on this member.

    The compute thread writes `started_s`, `ready_s`, `metrics`, `streamed` and `ended`. The exchange thread writes
    `opened_s` and `stalled`. Either may set `error` and `dropped`. A script's thread also names the batch.
    """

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
        started_s = self.started_s - self.opened_s
        return Gradient(self.batch, self.step, started_s, self.ready_s - self.opened_s, metrics, self.is_retry)


_decode = msgspec.msgpack.Decoder(Ballot).decode


class QuorumAllReduce(Votes):
    """One member's votes, with times by `perf_counter`.

    The compute thread calls `run`, or `begin` and `end`, and `announce`. The exchange thread votes, and owns the
    attributes while it runs; between leases, the control thread does. Any thread may call `adopt` and `drop`. The lock
    `changed` is held whenever a pass becomes ready, ends or is dropped, and while a ballot is filled.

    Methods that vote must be called by all members. They raise `ExchangeAborted` and `ReplicasDiffer`.

    Args:
        group: The members.
        previous: That of this member's previous group, whose dropped pass may still be running.
        changed: The lock of the passes, if they outlive the group.

    Attributes:
        checksum: Of this member's weights, if known. Every vote compares it.
        statistics, position: Go into this member's ballots.
        hang_s: The time limit of new passes, even dropped ones. A member that exceeds it raises `BackwardTimeout`.
        failed: The latest pass that failed while a step waited for it.
    """

    def __init__(self, group: Group, previous: QuorumAllReduce | None = None, changed: Condition | None = None) -> None:
        super().__init__()
        self.group = group
        self.checksum: float | None = None
        self.statistics: Mapping[str, float] = {}
        self.position: Position | None = None
        self.hang_s = inf
        self.failed: Pass | None = None
        self._step = 0
        self._usual_wait_s = 0.0
        self._changed = changed or Condition()
        self._passes: list[Pass] = []
        self._closing = False  # no pass may begin, because the last ballot says that it has not
        self._dropped: list[Pass] = []
        self._running: Pass | None = previous._running if previous else None

    @property
    def size(self) -> int:
        return self.group.size

    def read_clock_s(self) -> float:
        return perf_counter()

    # -- the compute thread -----------------------------------------------------------------------------------------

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
        own.started_s = perf_counter()
        self._running = own

    def end(self, own: Pass) -> None:
        with self._update():
            own.ended = True
            self._running = None
            if own.ready_s is None or own.stalled:
                own.ready_s = perf_counter()

    def announce(self, own: Pass, metrics: Mapping[str, float], gradient: LocalGradient) -> None:
        """Let a running pass be counted from now on. Its backward publishes to `gradient`."""
        with self._update():
            gradient.may_withdraw = True
            own.metrics = dict(metrics)
            own.streamed = gradient
            own.ready_s = perf_counter()

    # -- the exchange thread ----------------------------------------------------------------------------------------

    def open_step(self, step: int) -> None:
        """Start the clock of a step."""
        self._step = step
        self.opened_s = perf_counter()
        self._passes = []

    def add(self, batch: int, *, is_retry: bool = False) -> Pass:
        """Return a new pass of this step, for the compute thread. `is_retry`: its batch has been dropped before."""
        self._passes.append(Pass(batch, self._step, self.opened_s, is_retry, self.hang_s))
        return self._passes[-1]

    def adopt(self, own: Pass | None) -> None:
        """Make this the step's only pass, which may have begun in an earlier group. None: this member has no batch."""
        with self._update():
            self._passes = [own] if own and not own.dropped else []

    def drop(self, keep: set[int]) -> None:
        """Give up this member's passes, except those of these batches."""
        with self._update():
            self._closing = False
            for own in self._passes:
                if own.batch in keep:
                    continue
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

    def _vote_until_met(self, rule: Rule, active: int) -> None:
        is_backup = self.group.rank in rule.backups
        is_needed = not is_backup and rule.wait_for >= active - len(rule.backups)
        max_wait_s = min(self._choose_progress_s(self._usual_wait_s) if rule.takes_over else inf, MAX_SILENCE_S)
        wait_s = 0.0
        while True:
            elapsed_s = perf_counter() - self.opened_s
            poll_s = max(max(self._usual_wait_s, elapsed_s) / POLLS, MIN_POLL_S)
            if is_needed and elapsed_s < rule.deadline_s:
                wait_s = rule.deadline_s - elapsed_s
            with self._changed:
                self._changed.wait_for(lambda: not self._list_pending(), min(wait_s, max_wait_s))
            self._vote(rule)
            if rule.ends_wait(self.ballots):
                return
            wait_s = poll_s

    def _vote_finally(self, rule: Rule) -> None:
        self._closing = True
        self._vote(rule)

    def _drop_unready(self) -> None:
        self.drop(keep={gradient.batch for gradient in self.ballots[self.group.rank].ready})

    def _confirm_sum(self, rule: Rule) -> None:
        withdrawn = []
        for own in self._passes:
            if own.streamed and (error := own.streamed.withdrawn):
                own.stalled = isinstance(error, BackwardTimeout)  # it is then pending until it ends
                own.streamed.withdrawn = None
                if not own.stalled:
                    own.error = error
                withdrawn.append(own)
        self._vote(rule, withdrawn)

    def _close_step(self) -> None:
        self._passes = []
        self._usual_wait_s = min(self.met_s - self.opened_s, 2 * self._usual_wait_s or inf)

    def _list_pending(self) -> list[Pass]:
        return [own for own in self._passes if own.is_pending]

    def _vote(self, rule: Rule, withdrawn: Sequence[Pass] = ()) -> None:
        with self._changed:
            ballot = self._fill_ballot(rule, withdrawn)
        if not self._count(list(map(_decode, self.group.gather(msgspec.msgpack.encode(ballot))))):
            self.checksum = None
            raise ReplicasDiffer("the workers have different weights")

    def time_running_pass(self) -> tuple[Pass | None, float]:
        """Return this member's running pass and its age. Any thread may call this. Raises BackwardTimeout."""
        running = self._running
        if running is None or running.ended or running.started_s is None:
            return None, 0.0
        busy_s = perf_counter() - running.started_s
        if busy_s > running.hang_s:
            running.error = BackwardTimeout(
                f"a gradient has taken over {running.hang_s:.3g} s; check the task for hangs"
            )
            self.failed = running
            raise running.error
        return running, busy_s

    def _fill_ballot(self, rule: Rule, withdrawn: Sequence[Pass]) -> Ballot:
        now_s = perf_counter()
        running, busy_s = self.time_running_pass()
        self.failed = next((own for own in self._passes if own.error), self.failed)
        ready = [own for own in self._passes if not (own.is_pending or own.error or own in withdrawn)]
        late = [own.describe() for own in self._dropped if own.ended]
        self._dropped = [own for own in self._dropped if not own.ended]
        pending = self._list_pending()
        behind = running is not None and running.dropped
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
            statistics=self.statistics,
            position=self.position,
        )
