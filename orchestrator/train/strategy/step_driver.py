"""The decisions of an all-reduce step, for leases, scripts and virtual workers alike.

Every member of a process group runs a copy of the driver on the same ballots, so all copies decide alike. A step is:

1. `recall` returns the previous rule while that holds. Otherwise the members vote, and `decide` asks the quorum.
2. The members vote until the rule is met. If the global batch is fixed, others then take over what is missing:
   `reassign_gradients` deals the gradients of a lease, and `reassign_parts` the micro-batches of a script. With a
   plan of each member's part, `watch_parts` lets them do so as soon as that is faster than waiting.
3. They sum the counted gradients. `choose_stall_s` limits the wait for each.
4. `record` takes the step's times, and returns its record for the engine.

The members' clocks differ, so the quorum sees only durations from the ballots. Its clock adds up the steps of rank 0.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from functools import partial
from math import ceil, inf
from statistics import fmean
from typing import NamedTuple

from ripieno._shared.ballots import Ballot, Counted, Gradient, LateGradient, Note, Rule, Timing, Validity
from ripieno.orchestrator.engine.core.engine_interfaces import Quorum
from ripieno.orchestrator.engine.core.messages import (
    Arrivals,
    ClosedRound,
    Decision,
    DecisionRecord,
    Evidence,
    Json,
    RoundTrip,
)
from ripieno.orchestrator.engine.core.round_lifecycle import ROUNDS
from ripieno.orchestrator.engine.core.state_machine_state import ROUND_TRIPS, TAILS, History
from ripieno.orchestrator.train.backup_workers.dynamic_backup_workers import OVERRUN, Dynamic, is_skipping_stragglers
from ripieno.orchestrator.train.backup_workers.fixed_backup_workers import Full, Static
from ripieno.orchestrator.train.backup_workers.fixed_batch_deadline import FixedBatchDeadline
from ripieno.orchestrator.train.balancing.early_take_over import EarlyTakeOver, ReadParts
from ripieno.orchestrator.train.strategy.batch_coverage import TakeOver, assign_missing, deal_missing, find_coverage
from ripieno.orchestrator.train.strategy.step_times import StepTimes

KEEP_S = 1.0
MEMBERS_PER_STEP = 16
"""A decision costs milliseconds, and more for each member. It is kept for KEEP_S, or one step per this many members."""

JITTER_S = 0.02
"""A decision ends early after a step that took OVERRUN times as long as the one before it was made, and this more."""


class StepClock(NamedTuple):
    """When a step began, its rule was met, and it ended, on one member's clock."""

    opened_s: float
    met_s: float
    closed_s: float


class StepRecord(NamedTuple):
    """A finished step, with times on the clock of its `StepClock`.

    Attributes:
        members: The workers, in order of rank.
        late: The gradients of this or an earlier step that were dropped, and have ended.
    """

    decided: DecisionRecord
    closed: ClosedRound
    members: Sequence[str]
    counted: Counted
    late: Sequence[LateGradient]


class StepDriver:
    """One member's copy of the decisions of a process group. Only the thread that votes uses it.

    Args:
        members: The workers, in order of rank.
        seed: The run's seed, for the quorum.
        waits_for_retries: A step waits for a batch whose gradient was dropped before.
        skips_stalled: A step goes on without a counted gradient whose backward pass stalls.
        is_batch_fixed: Other members compute the gradients that miss the rule, so a step counts them all.

    Attributes:
        note: Must go into this member's ballots. `decide` and `record` change it.
        times: Of the recent steps. Replace it to continue from the times of earlier steps.
        take_over: Has the facts of the latest step's early take-over.
    """

    def __init__(
        self,
        quorum: Quorum,
        members: Sequence[str],
        seed: int,
        *,
        waits_for_retries: bool,
        skips_stalled: bool,
        is_batch_fixed: bool = False,
    ) -> None:
        self.quorum = quorum
        self.note = Note()
        self.times = StepTimes()
        self.take_over = EarlyTakeOver()
        self._members = members
        self._ranks = {worker: rank for rank, worker in enumerate(members)}
        self._seed = seed
        self._skips_stalled = skips_stalled
        self._is_batch_fixed = is_batch_fixed
        self._needs_evidence = not isinstance(quorum, Full | Static)
        self._predicts_arrivals = isinstance(quorum, Dynamic | FixedBatchDeadline)
        self._keeps_decisions = self._predicts_arrivals and waits_for_retries
        # The quorum's evidence.
        self._history = History({worker: deque(maxlen=ROUND_TRIPS) for worker in members})
        self._history.retries = [] if waits_for_retries else None
        self._tails_s: deque[float] = deque(maxlen=TAILS)
        self._memory: Json = None
        self._opened_s = 0.0
        self._step_s = KEEP_S
        self._waited_for = 0  # the gradients that the latest step counted; 0 before the first
        self._kept: Decision | None = None  # the quorum's latest decision
        # The open step.
        self._step = 0
        self._active = 0
        self._decision = Decision(0, "")  # its deadline is in seconds since the step began
        self._may_skip = False
        self._late: list[LateGradient] = []

    # -- the rule ---------------------------------------------------------------------------------------------------

    def recall(self, step: int, active: int, ballots: Sequence[Ballot]) -> Rule | None:
        """Return the step's rule if it needs no new vote, or else None.

        Args:
            active: The number of members that have a batch.
            ballots: Those of the latest vote, if there has been one.
        """
        if not self._needs_evidence:
            return self._adopt(step, active, self._ask_quorum(step, active, (), {}))
        validity = ballots[0].note.validity if ballots else None
        if validity is None or self._kept is None:
            return None
        if step >= validity.until or active != validity.active or self._waited_for < validity.wait_for:
            return None
        if self._has_overrun(ballots[0]):
            return None
        return self._adopt(step, active, self._kept)

    def _has_overrun(self, ballot: Ballot) -> bool:
        """Return whether the latest step was slow. The ballot is its last or, in a script, the next step's first."""
        timing = ballot.note.timing
        step_s = max(ballot.elapsed_s, timing.wait_s + timing.tail_s if timing else 0.0)
        return step_s > OVERRUN * self._step_s + JITTER_S

    @property
    def needed_results(self) -> int:
        """The number of members that should be ready in the vote for `decide`."""
        return 0 if self._predicts_arrivals and self._waited_for else 1

    def decide(
        self,
        step: int,
        active: int,
        ballots: Sequence[Ballot],
        late: Sequence[LateGradient],
        signals: Mapping[str, float],
    ) -> Rule:
        """Ask the quorum for the step's rule, while the gradients are being computed.

        Args:
            active: The number of members that have a batch.
            ballots: Those of a vote in this step.
            late: The dropped gradients that have ended since the last call of this method or of `record`.
            signals: The statistics of the previous step; see `Evidence.signals`.

        Raises:
            ValueError: The quorum's decision is impossible.
        """
        if (timing := ballots[0].note.timing) is not None:
            self._step_s = timing.wait_s + timing.tail_s
            self._opened_s += self._step_s
            self._tails_s.append(timing.tail_s)
            signals = {**signals, **timing.signals}
        self._observe_late(late)
        self._kept = self._ask_quorum(step, active, ballots, signals)
        self.note = Note(validity=self._choose_validity(step, active, self._kept))
        return self._adopt(step, active, self._kept)

    def wait_for_all(self, step: int, active: int, why: str) -> Rule:
        """Return a rule that skips nobody, without asking the quorum."""
        rule = self._adopt(step, active, Decision(active, why))
        self._may_skip = False
        return rule

    def _ask_quorum(self, step: int, active: int, ballots: Sequence[Ballot], signals: Mapping[str, float]) -> Decision:
        evidence = Evidence(
            round=step,
            opened_s=self._opened_s,
            now_s=self._opened_s + max((ballot.elapsed_s for ballot in ballots), default=0.0),
            eligible=active,
            present=active,
            arrived=sum(bool(ballot.ready) for ballot in ballots),
            round_trips=self._history.round_trips,
            arrivals=[arrivals for _, arrivals in self._history.rounds.values()],
            in_flight_s={self._members[rank]: ballot.busy_s for rank, ballot in enumerate(ballots) if ballot.pending},
            signals=signals,
            memory=self._memory,
            seed=self._seed,
            tails_s=list(self._tails_s),
            retries=self._history.retries,
        )
        decision = self.quorum.decide(evidence)
        if not 1 <= decision.wait_for <= active:
            raise ValueError(f"the quorum must wait for 1 to {active} gradients, but returned {decision.wait_for}")
        self._memory = decision.memory
        deadline_s = None if decision.deadline_s is None else decision.deadline_s - self._opened_s
        return decision._replace(deadline_s=deadline_s, memory=None)

    def _choose_validity(self, step: int, active: int, decision: Decision) -> Validity | None:
        is_probe = decision.wait_for + len(decision.backups) == active - 1 and not is_skipping_stragglers(self._memory)
        if is_probe or not self._keeps_decisions:
            return None
        steps = max(ceil(active / MEMBERS_PER_STEP), int(KEEP_S / self._step_s))
        return Validity(step + min(steps, len(self._history.rounds) // 2), active, decision.wait_for)

    def _adopt(self, step: int, active: int, decision: Decision) -> Rule:
        """Make this the decision of the open step, and return its rule."""
        self._step = step
        self._active = active
        self._decision = decision
        self._may_skip = self._skips_stalled
        self.take_over.open_step(step)
        return Rule(
            wait_for=decision.wait_for,
            deadline_s=inf if decision.deadline_s is None else decision.deadline_s,
            at_least=max(decision.at_least, 1),
            backups=frozenset(self._ranks[worker] for worker in decision.backups if worker in self._ranks),
            awaits_retries=not decision.strict,
        )

    # -- taking over ------------------------------------------------------------------------------------------------

    def watch_parts(self, rule: Rule, read_parts: ReadParts) -> Rule:
        """Return the open step's rule, with an early take-over if the step has a deadline."""
        has_deadline = isinstance(self.quorum, FixedBatchDeadline) and rule.deadline_s < inf
        if not (has_deadline and self.take_over.is_allowed):
            return rule
        return rule._replace(takes_over=partial(self.take_over.decide, read_parts))

    def reassign_gradients(self, ballots: Sequence[Ballot], owners: Mapping[int, int]) -> dict[int, int]:
        """Return a new rank for each batch that has missed the rule, where every batch has a gradient of its own.

        Args:
            ballots: Those of the vote that ended the wait.
            owners: The rank that has each of the step's batches.
        """
        ready = {gradient.batch for ballot in ballots for gradient in ballot.ready}
        missing = [batch for batch, rank in owners.items() if ballots[rank].pending and batch not in ready]
        free = [rank for rank, ballot in enumerate(ballots) if not (ballot.pending or ballot.behind)]
        return deal_missing(missing, self.take_over.take_helpers() or free or range(len(ballots)))

    def reassign_parts(self, ballots: Sequence[Ballot], total: int) -> TakeOver | None:
        """Return how to complete a step in which each rank has one gradient for its whole part; None if it is complete.

        The ranks that take over may stall too, so they get a deadline that grows with their share.

        Args:
            ballots: Those of the vote that ended the wait.
            total: The number of micro-batches in the step.
        """
        positions = {rank: ballot.position for rank, ballot in enumerate(ballots) if ballot.position is not None}
        ready = [rank for rank, ballot in enumerate(ballots) if ballot.ready]
        coverage = find_coverage(total, ready, positions)
        if not coverage.missing and coverage.kept == ready:
            return None
        limit_s = inf if self._decision.deadline_s is None else self._decision.deadline_s
        elapsed_s = max(ballot.elapsed_s for ballot in ballots)
        rule = Rule(len(ballots), elapsed_s + limit_s * len(ballots) / max(1, len(coverage.kept)))
        helpers = [rank for rank in self.take_over.take_helpers() if rank in coverage.kept]
        return TakeOver(coverage.kept, assign_missing(coverage, self._step, positions, helpers), rule)

    # -- the stall limit --------------------------------------------------------------------------------------------

    def choose_stall_s(self, gradient: Gradient, counted: Counted) -> float | None:
        """Return the time after which the sum goes on without this one of the counted gradients, or None."""
        is_timed = self._waited_for > 0 and bool(self.times.overlaps)
        if not (self._may_skip and is_timed) or gradient.is_retry or len(counted) == 1:
            return None
        return self.times.choose_stall_s(gradient.duration_s)

    # -- the record -------------------------------------------------------------------------------------------------

    def record(self, clock: StepClock, offered: int, counted: Counted, late: Sequence[LateGradient]) -> StepRecord:
        """End the open step.

        Args:
            offered: The number of gradients that the step could have counted.
            counted: Those that it did count.
            late: As for `decide`.
        """
        self._observe_late([item for item in late if item.gradient.step < self._step])  # they ended before the counted
        if self._needs_evidence:
            self._observe_step(counted)
        self._waited_for = len(counted)
        self.take_over.close_step(counted)
        self._observe_late([item for item in late if item.gradient.step >= self._step])
        timing = self._time_step(clock, [gradient for _, gradient in counted])
        if self._needs_evidence:
            self.note = Note(timing, self.note.validity)
        step = self._step
        decision = self._decision
        if self._is_batch_fixed:  # the rule counts members, not gradients
            decision = decision._replace(wait_for=offered)
        if decision.deadline_s is not None:
            decision = decision._replace(deadline_s=clock.opened_s + decision.deadline_s)
        present = max(offered, self._active)
        decided = DecisionRecord(step, present, present, len(counted), decision)
        wait_for = min(decision.wait_for, offered)
        closed = ClosedRound(
            step, clock.opened_s, clock.met_s, clock.closed_s, wait_for, offered, offered, len(counted)
        )
        record = StepRecord(decided, closed, self._members, counted, self._late)
        self._late = []
        return record

    def _time_step(self, clock: StepClock, gradients: Sequence[Gradient]) -> Timing:
        round_s = clock.closed_s - clock.opened_s
        tail_s = clock.closed_s - clock.met_s
        forward_s = fmean([gradient.duration_s for gradient in gradients] or [0.0])
        backward_s = [gradient.metrics["backward_s"] for gradient in gradients if "backward_s" in gradient.metrics]
        self.times.longest_s = max(self.times.longest_s, round_s)
        signals = self.times.record_step(round_s, tail_s, forward_s, backward_s)
        return Timing(clock.met_s - clock.opened_s, tail_s, signals)

    def _observe_step(self, counted: Counted) -> None:
        rounds = self._history.rounds
        rounds[self._step] = self._opened_s, Arrivals(self._waited_for, [])
        if len(rounds) > ROUNDS:
            del rounds[next(iter(rounds))]
        for rank, gradient in sorted(counted, key=lambda item: item[1].ready_s):
            self._observe(rank, gradient)
            if gradient.is_retry:
                self._history.time_discarded(gradient.batch, self._members[rank], gradient.duration_s, is_retry=True)

    def _observe_late(self, late: Sequence[LateGradient]) -> None:
        self._late += late
        for rank, gradient, _ in late:
            self._observe(rank, gradient)
            self._history.time_discarded(gradient.batch, self._members[rank], gradient.duration_s, is_retry=False)

    def _observe(self, rank: int, gradient: Gradient) -> None:
        opened_s, arrivals = self._history.rounds.get(gradient.step, (self._opened_s - gradient.ready_s, None))
        trip = RoundTrip(opened_s + gradient.ready_s, gradient.duration_s, finished=bool(gradient.metrics))
        self._history.round_trips[self._members[rank]].append(trip)
        if arrivals is not None and trip.finished:
            arrivals.offsets_s.append(max([gradient.ready_s, *arrivals.offsets_s[-1:]]))
