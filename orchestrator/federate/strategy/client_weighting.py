"""Aggregation weights that keep the objective Σᵢ aᵢ·Fᵢ when a round counts only some of the clients.

Dividing by the cohort's own weight makes every cohort count the same, so large clients count too little. The step is
therefore made proportional to the cohort's weight, as in the Horvitz-Thompson estimator. Any constant of
proportionality gives the same optimum. It is estimated from the rounds so far, which needs no client's size in advance.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from math import fsum

from msgspec import Struct

from ripieno._shared.warning_kinds import Warn

MAX_STEP = 1.5
"""The longest step, in mean updates. A step of 2 would overshoot by as much as it gains."""

MAX_REPAID = 3.0
"""The number of missed rounds that one update can make up for."""

SHRINKAGE, SLOW_STEP = 10.0, 0.5
TOLERANCE = 0.01  # a step this close to 1 is 1, so that nearly equal clients give plain averaging


class ClientWeighting(Struct):
    """The state of the weighting.

    Attributes:
        factors: The inverse inclusion probability of this round's clients, unless they were sampled uniformly.
        missed: The clients of this round that were too slow.
        owed: By client, the missed rounds that it has not made up for.
        total, squares, peak: The sum, the sum of squares and the maximum of the cohorts' mean weights.
        heaviest, heaviest_weight: The client with the most weight in the cohort of `peak`, and that weight.
        rounds, steps: The number and the sum of the steps so far.
    """

    factors: dict[str, float] = {}
    missed: list[str] = []
    owed: dict[str, float] = {}
    total: float = 0.0
    squares: float = 0.0
    peak: float = 0.0
    heaviest: str = ""
    heaviest_weight: float = 0.0
    rounds: int = 0
    steps: float = 0.0

    def settle_missed(self, counted: Collection[str], planned: int) -> list[float]:
        """Return the number of rounds that each counted client stands for. A round samples `planned` clients."""
        worth = planned / (len(counted) + len(self.missed))  # above 1 after dropouts
        for client in self.missed:
            self.owed[client] = self.owed.get(client, 0.0) + worth
        rounds = []
        for client in counted:
            owed = self.owed.pop(client, 0.0)
            rounds.append(1 + min(owed / worth, MAX_REPAID))
            if owed > MAX_REPAID * worth:
                self.owed[client] = owed - MAX_REPAID * worth
        return rounds

    def scale_step(self, clients: Sequence[str], weights: Sequence[float], is_present: Callable[[str], bool]) -> float:
        """Return the factor on the cohort's mean update.

        The estimate starts again if its heaviest client has left, or now reports far less.
        """
        has_shrunk = (
            self.heaviest in clients and weights[clients.index(self.heaviest)] < self.heaviest_weight / SHRINKAGE
        )
        if has_shrunk or (self.heaviest and not is_present(self.heaviest)):
            self.total = self.squares = self.peak = 0.0
        mean = fsum(weights) / (len(clients) + len(self.missed))
        if not mean > 0:
            return 1.0
        self.total, self.squares = self.total + mean, self.squares + mean * mean
        if mean > self.peak:
            self.peak, (self.heaviest_weight, self.heaviest) = mean, max(zip(weights, clients, strict=True))
        step = mean / max(self.squares / self.total, self.peak / MAX_STEP)  # the first minimizes E(step - 1)²
        self.rounds, self.steps = self.rounds + 1, self.steps + step
        return 1.0 if abs(step - 1) < TOLERANCE else step

    def list_underweighted(self) -> list[str]:
        """Return the clients that miss more rounds than they can make up for, worst first."""
        return sorted((name for name, owed in self.owed.items() if owed > 2 * MAX_REPAID), key=lambda c: -self.owed[c])

    def list_warnings(self) -> Iterator[tuple[str, str]]:
        """Yield rows for the run's summary."""
        if slow := self.list_underweighted():
            yield Warn.WEAKER.row(
                f"the model underrepresents {len(slow):,} of the clients, such as {slow[0]}, as too slow. "
                "Raise federate.deadline_s, or set federate.wait_for_retries"
            )
        if self.steps < SLOW_STEP * self.rounds:
            yield Warn.WEAKER.row(
                f"client sizes differ so much that unbiased rounds took {self.steps / self.rounds:.2g} of a full "
                "step on average. Set federate.draw.by: samples, or accept a bias with federate.weighting: cohort"
            )
