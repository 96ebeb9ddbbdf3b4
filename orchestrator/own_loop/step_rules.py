"""The quorum of a script's steps. Every rank runs a copy on the same ballots, so all copies agree."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from math import inf
from statistics import fmean

from ripieno.orchestrator.core.engine_interfaces import Quorum
from ripieno.orchestrator.core.event_and_action_types import RANK, ClosedRound, Decision
from ripieno.orchestrator.own_loop.rank_state import format_ranks
from ripieno.orchestrator.quorum import Dynamic, Full
from ripieno.orchestrator.strategies.training import step_replay_log
from ripieno.orchestrator.strategies.training.all_reduce_state import Exchange
from ripieno.orchestrator.workers.lease_timings import GroupQuorum
from ripieno.trainers.gradient_exchange.quorum_all_reduce import Ballot, Counted, Gradient, Rule

STREAK, FULL_STEPS = 4, 200
"""After STREAK steps in a row had to wait for a skipped rank anyway, FULL_STEPS steps wait for all ranks."""

NO_NOISE = {"loss": 1.0, "k": 2.0, "sum_norm2": 0.0, "norm2": 0.0, "learning_rate": 0.0}
"""A script's loss is unknown. With these signals, `dynamic` decides by the timings alone."""


class StepRules:
    """Chooses each step's rule for one process group."""

    def __init__(self, quorum: Quorum, ranks: Sequence[int], warn: Callable[[str], None]) -> None:
        self.quorum, self.names, self._warn = quorum, [f"{RANK}-{rank}" for rank in ranks], warn
        self._evidence = GroupQuorum(quorum, self.names, 0, waits_for_retries=True)
        self._times, self._collectives = Exchange(), deque[float](maxlen=STREAK)
        self._held = self._full_until = 0
        self._skips = False

    def decide(self, step: int, ballots: Sequence[Ballot], lagging: Sequence[int]) -> tuple[Decision, Rule]:
        """`lagging` are the ranks that were too far behind for the step to begin at once."""
        evidence, size, note = self._evidence, len(ballots), ballots[0].note
        if why := self._find_reason_to_wait(step, ballots, lagging):
            self._warn(why)
            decision = Decision(size, why)
        elif (kept := evidence.recall(step, size, evidence.validity)) is not None:
            decision = kept
        else:
            if "met_s" in note:
                evidence.advance(note["met_s"], note["tail_s"])
            decision = evidence.decide(step, size, ballots, {**note, **NO_NOISE})
        self._skips = not why and (isinstance(self.quorum, Dynamic) or decision.wait_for < size)
        deadline_s = inf if decision.deadline_s is None else decision.deadline_s
        backups = frozenset(map(self.names.index, decision.backups))
        return decision, Rule(decision.wait_for, deadline_s, decision.at_least, backups)

    def choose_stall_s(self, gradient: Gradient) -> float | None:
        """Return the time after which the step goes on without a counted backward pass, or None."""
        if not (self._skips and self._times.overlaps) or gradient.metrics["is_retry"]:
            return None
        return step_replay_log.choose_stall_s(self._times, gradient.ready_s - gradient.started_s)

    def record(self, closed: ClosedRound, counted: Counted, late: Counted) -> dict[str, float]:
        """Add a step to the evidence. Return its times, for the next ballots."""
        times, gradients = self._times, [gradient for _, gradient in counted]
        self._evidence.record_step(
            closed.round, counted, {item.batch for item in gradients if item.metrics["is_retry"]}
        )
        for member, gradient in late:
            self._evidence.record(member, gradient, is_late=True)
        times.round_started_s, times.quorum_met_s, times.now_s = closed.opened_s, closed.met_s, closed.closed_s
        times.backward_s = [item.metrics["backward_s"] for item in gradients if "backward_s" in item.metrics]
        forward_s = fmean([item.ready_s - item.started_s for item in gradients] or [0.0])
        note = {"met_s": closed.met_s - closed.opened_s, "tail_s": closed.closed_s - closed.met_s}
        return note | step_replay_log.time_round(times, forward_s, decays=True)

    def _find_reason_to_wait(self, step: int, ballots: Sequence[Ballot], lagging: Sequence[int]) -> str:
        """If the ranks wait for each other anyway, skipping would only waste a gradient."""
        self._collectives.append(max(ballot.note["collectives"] for ballot in ballots))
        self._held = self._held + 1 if lagging else 0
        if self._held >= STREAK:
            self._full_until, self._slow = step + FULL_STEPS, format_ranks(lagging)
        if isinstance(self.quorum, Full) or len(ballots) == 1:
            return ""
        if len(set(self._collectives)) == STREAK:
            return (
                "no straggler is skipped, because the script calls a collective in every step; call it less often, "
                "or use `model.log`"
            )
        if step < self._full_until:
            return (
                f"steps wait for {self._slow}, because the delay is outside the model and the shared loader; to skip "
                "the whole loop body, pass `catch_up` to `model.share`"
            )
        return ""
