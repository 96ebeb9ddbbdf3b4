"""A check of a quorum's choice of k against measured rounds.

Late workers keep using links and CPUs that the counted ones need, so a round that waits for few can take longer than
round trips predict. Their own round trips grow too, which makes waiting for all look worse than it is. No model of
round trips can see that; comparing the rounds themselves does.

A slow round is evidence only against its own k. The check therefore rejects that k and the smaller ones, and leaves
larger ones to the quorum. It takes the rejection back as soon as waiting for all proves slower still.
"""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from math import ceil, inf
from statistics import fmean, median, median_low
from typing import Any

from ripieno.orchestrator.engine.core.messages import Decision, Evidence, Json
from ripieno.orchestrator.train.backup_workers.round_time_estimates import RoundTimes

WINDOW = 5
"""Number of rounds of each kind that are compared."""

MARGIN = 1.1
"""A k is rejected if each round of a window took this many times longer per result than waiting for all."""

EARLY_MARGIN = 1.5
"""Before a whole window has waited for all, it must be this many times slower than a rejected k to restore that k."""

PATIENCE = 4.0
"""A round that replaces a rejected k gives up after this many times the duration at which it would break even."""

REJECTED_ROUNDS = 250
"""Number of rounds after which a rejected k may be tried again."""


@dataclass(frozen=True, slots=True)
class Contention:
    """Keeps a quorum from choosing a k that was measured to give fewer results per second than waiting for all.

    Attributes:
        opened_s: Opening time of the latest round; None before the first.
        present: Workers present in that round.
        wait_for: Results that it waits for.
        limit_s: Its duration limit if it replaces a rejected k, else 0.
        full_s: Durations of the latest rounds that waited for all.
        partial_s: Seconds per result of the rounds since then.
        partial_ks: The k of each of those rounds.
        min_k: The smallest k that is allowed.
        rejected_s: Seconds per result of the best rejected k.
        probes: Rounds that waited for all since the rejection.
        rounds_left: Rounds until the rejection expires; 0 if there is none.
    """

    opened_s: float | None = None
    present: int = 0
    wait_for: int = 0
    limit_s: float = 0.0
    full_s: tuple[float, ...] = ()
    partial_s: tuple[float, ...] = ()
    partial_ks: tuple[int, ...] = ()
    min_k: int = 1
    rejected_s: float = 0.0
    probes: int = 0
    rounds_left: int = 0

    def check(self, decision: Decision, evidence: Evidence, times: RoundTimes) -> tuple[Decision, Contention]:
        """Return the decision to act on, and the state for the next call. It needs a measured tail.

        Until a round has waited for all, the first `times` stand in for one: no worker had been late before them.
        """
        if not evidence.tails_s:
            return decision, self
        n, now, limit_s = evidence.present, self._observe(evidence), 0.0
        if not now.full_s and decision.wait_for < n:
            now = replace(now, full_s=(times.at(n),))
        if decision.wait_for < now.min_k:
            k = times.maximize_throughput(now.min_k)
            why = (
                "a smaller quorum was predicted to be faster, but gave fewer results per second than waiting for all; "
                f"a quorum of {decision.wait_for} was rejected"
            )
            limit_s = PATIENCE * now.rejected_s * k
            deadline_s = max(evidence.opened_s + limit_s, evidence.now_s)
            decision = Decision(k, why, deadline_s, at_least=decision.wait_for)
        return decision, replace(
            now, opened_s=evidence.opened_s, present=n, wait_for=decision.wait_for, limit_s=limit_s
        )

    def _observe(self, evidence: Evidence) -> Contention:
        """Record the round that has ended since the last call, if any."""
        if self.opened_s is None or evidence.present != self.present:
            return Contention()
        duration_s = evidence.opened_s - self.opened_s
        if duration_s <= 0:
            return self
        if self.limit_s and evidence.opened_s >= self.opened_s + self.limit_s:
            return Contention(full_s=(duration_s,))  # waiting for all takes at least this long now
        if self.rounds_left == 1:
            return Contention(full_s=self.full_s)
        now = replace(self, rounds_left=max(self.rounds_left - 1, 0))
        return now._observe_full(duration_s) if self.wait_for == self.present else now._observe_partial(duration_s)

    def _observe_full(self, duration_s: float) -> Contention:
        now = replace(self, partial_s=(), partial_ks=())
        if self.rounds_left and self.partial_s:  # late workers first had to finish old work
            return now
        now = replace(now, full_s=(*self.full_s, duration_s)[-WINDOW:], probes=min(self.probes + 1, WINDOW))
        measured_s, margin = now.full_s[-now.probes :], 1.0 if now.probes == WINDOW else EARLY_MARGIN
        if self.rounds_left and median(measured_s) > margin * self.rejected_s * self.present:
            return Contention(full_s=measured_s)
        return now

    def _observe_partial(self, duration_s: float) -> Contention:
        partial_s = (*self.partial_s, duration_s / self.wait_for)[-WINDOW:]
        now = replace(self, partial_s=partial_s, partial_ks=(*self.partial_ks, self.wait_for)[-WINDOW:])
        if len(partial_s) < WINDOW or not self.full_s:
            return now
        full_s = max(fmean(self.full_s), self.full_s[-1])  # the last one may be the first with a straggler
        k, n = median_low(now.partial_ks), self.present
        if min(partial_s) <= MARGIN * full_s / n or k < self.min_k:
            return now
        return replace(
            now,
            min_k=k + ceil(min(k, n - k) / 4),  # geometric steps, so that large clusters need few of them
            rejected_s=min(fmean(partial_s), self.rejected_s or inf),
            probes=0,
            rounds_left=REJECTED_ROUNDS,
        )

    def to_json(self) -> Json:
        values = (getattr(self, field.name) for field in fields(self))
        return [list(value) if isinstance(value, tuple) else value for value in values]

    @classmethod
    def from_json(cls, data: Any) -> Contention:
        """Parse the output of `to_json`. None gives the initial state."""
        values: list[Any] = [tuple(value) if isinstance(value, list) else value for value in data or ()]
        return cls(*values)
