"""The gradient times that a group's votes reveal: evidence for its quorum, and statistics for the engine."""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Mapping, Sequence
from math import ceil

from ripieno.orchestrator.core.engine_interfaces import Quorum
from ripieno.orchestrator.core.event_and_action_types import (
    Arrivals,
    Decision,
    Evidence,
    GradientTimes,
    Json,
    RoundTrip,
)
from ripieno.orchestrator.core.round_lifecycle import ROUNDS
from ripieno.orchestrator.core.state_machine_state import ROUND_TRIPS, TAILS, History
from ripieno.trainers.gradient_exchange.quorum_all_reduce import Ballot, Counted, Gradient

MEMBERS_PER_STEP, KEEP_S = 16, 1.0
"""A decision costs milliseconds, and more for each member. It is kept for longer if steps are short or members many."""

RECORDS_PER_STEP = 16
"""With more gradients per step, several of a worker's share one record, so that the engine's work does not grow."""


class GroupQuorum:
    """A member's copy of the quorum. Its clock adds up the steps of rank 0, so all copies see the same evidence."""

    def __init__(self, quorum: Quorum, members: Sequence[str], seed: int, *, waits_for_retries: bool) -> None:
        self._quorum, self._members, self._seed = quorum, members, seed
        self._history = History({worker: deque(maxlen=ROUND_TRIPS) for worker in members})
        self._history.retries = [] if waits_for_retries else None
        self._tails_s: deque[float] = deque(maxlen=TAILS)
        self._memory: Json = None
        self._opened_s, self._waited_for = 0.0, 0
        self._kept: Decision | None = None
        self._step_s = KEEP_S
        self.validity: dict[str, float] = {}  # of the last decision

    def recall(self, step: int, active: int, validity: Mapping[str, float]) -> Decision | None:
        """Return the last decision if it still holds by the `validity` of rank 0, which all members know."""
        holds = step < validity.get("until", 0) and active == validity["active"]
        return self._kept if holds and self._waited_for >= validity["wait_for"] else None

    def advance(self, met_s: float, tail_s: float) -> None:
        """Move the clock past a step that waited `met_s` for its gradients and took `tail_s` more."""
        self._step_s = met_s + tail_s
        self._opened_s += self._step_s
        self._tails_s.append(tail_s)

    def decide(self, step: int, active: int, ballots: Sequence[Ballot], signals: Mapping[str, float]) -> Decision:
        """Return the decision for a step, with its deadline in seconds since the step began."""
        history, opened_s = self._history, self._opened_s
        evidence = Evidence(
            round=step,
            opened_s=opened_s,
            now_s=opened_s + max((ballot.elapsed_s for ballot in ballots), default=0.0),
            eligible=active,
            present=active,
            arrived=sum(bool(ballot.ready) for ballot in ballots),
            round_trips=history.round_trips,
            arrivals=[arrivals for _, arrivals in history.rounds.values()],
            in_flight_s={self._members[rank]: ballot.busy_s for rank, ballot in enumerate(ballots) if ballot.pending},
            signals=signals,
            memory=self._memory,
            seed=self._seed,
            tails_s=list(self._tails_s),
            retries=history.retries,
        )
        decision = self._quorum.decide(evidence)
        if not 1 <= decision.wait_for <= active:
            raise ValueError(f"the quorum must wait for 1 to {active} gradients, but returned {decision.wait_for}")
        self._memory = decision.memory
        deadline_s = None if decision.deadline_s is None else decision.deadline_s - opened_s
        self._kept = decision._replace(deadline_s=deadline_s, memory=None)
        steps = max(ceil(active / MEMBERS_PER_STEP), int(KEEP_S / self._step_s))
        is_probe = decision.wait_for + len(decision.backups) == active - 1
        until = step + (0 if is_probe else min(steps, len(history.rounds) // 2))
        self.validity = {"until": until, "active": active, "wait_for": decision.wait_for}
        return self._kept

    def record_step(self, step: int, counted: Counted, retries: Container[int]) -> None:
        rounds = self._history.rounds
        rounds[step], self._waited_for = (self._opened_s, Arrivals(self._waited_for, [])), len(counted)
        if len(rounds) > ROUNDS:
            del rounds[next(iter(rounds))]
        for rank, gradient in sorted(counted, key=lambda item: item[1].ready_s):
            self.record(rank, gradient, is_retry=gradient.batch in retries)

    def record(self, rank: int, gradient: Gradient, *, is_late: bool = False, is_retry: bool = False) -> None:
        history, worker, duration_s = self._history, self._members[rank], gradient.ready_s - gradient.started_s
        opened_s, arrivals = history.rounds.get(gradient.step, (self._opened_s - gradient.ready_s, None))
        history.round_trips[worker].append(RoundTrip(opened_s + gradient.ready_s, duration_s, bool(gradient.metrics)))
        if arrivals is not None and gradient.metrics:
            arrivals.offsets_s.append(max([gradient.ready_s, *arrivals.offsets_s[-1:]]))
        if is_late or is_retry:
            history.time_discarded(gradient.batch, worker, duration_s, is_retry=is_retry)


class TimesLog:
    """The gradient times of one lease."""

    def __init__(self, members: Sequence[str], gradients_per_step: int) -> None:
        self._members, self._stride = members, ceil(gradients_per_step / RECORDS_PER_STEP)
        self._records: list[GradientTimes] = []
        self._open: dict[tuple[int, bool], tuple[Gradient, float, bool, int, float]] = {}

    def add(self, rank: int, gradient: Gradient, ended_s: float, *, is_late: bool, is_retry: bool = False) -> None:
        key = rank, is_late
        count, total_s = self._open[key][3:] if key in self._open else (0, 0.0)
        self._open[key] = gradient, ended_s, is_retry, count + 1, total_s + gradient.ready_s - gradient.started_s
        if count + 1 >= self._stride:
            self._close(key)

    def finish(self, step: int, now_s: float, running_s: Mapping[int, float]) -> list[GradientTimes]:
        """Return all records, and one for each rank's dropped gradient that has been running for `running_s`."""
        for key in list(self._open):
            self._close(key)
        running = [GradientTimes(self._members[rank], step, now_s, age_s, True) for rank, age_s in running_s.items()]
        return self._records + running

    def _close(self, key: tuple[int, bool]) -> None:
        (rank, is_late), (last, ended_s, is_retry, count, total_s) = key, self._open.pop(key)
        times_s = ended_s, last.ready_s - last.started_s, total_s, last.metrics.get("backward_s", 0.0)
        ended_s, duration_s, total_s, backward_s = (round(time_s * 2**17) / 2**17 for time_s in times_s)  # compressible
        self._records.append(
            GradientTimes(
                self._members[rank], last.step, ended_s, duration_s, is_late, count, total_s, backward_s, is_retry
            )
        )
