"""The objective of `dynamic`: progress per second toward the noise floor of k averaged gradients."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from ripieno.orchestrator.quorum.round_times import RoundTimes
from ripieno.orchestrator.quorum.step_statistics import Step

NOISE_PRICE = 2.0
TOLERANCE = 0.98


@dataclass(frozen=True, slots=True)
class Progress:
    """The state of the optimization.

    Attributes:
        step: The latest step, for its effective learning rate and how that scales with k.
        variance: V >= 0 of one worker's gradient, in (loss/weight)².
        gap: F - F*, the mean loss minus its lower bound. May be <= 0 if the bound is inaccurate.
    """

    step: Step
    variance: float
    gap: float

    def noise_floor(self, k: int) -> float:
        """Return Φ(k) = η(k)·V/(4k), the stationary excess loss of SGD with k gradients per step."""
        return self.step.learning_rate_at(k) * self.variance / (4 * k)

    def gain(self, k: int) -> float:
        """Return G(k) = η(k)·(1 - 2Φ(k)/(F - F*)), one step's progress up to a factor independent of k."""
        price = NOISE_PRICE * self.noise_floor(k)
        eta = self.step.learning_rate_at(k)
        if price <= 0:
            return eta
        return eta * (1 - price / self.gap) if self.gap > 0 else -eta


class Choice(NamedTuple):
    """A chosen k.

    Attributes:
        k: Between 1 and n.
        limit: The k with the most results per second.
        no_progress: No k predicts progress.
    """

    k: int
    limit: int
    no_progress: bool


def maximize_progress_rate(
    progress: Progress, times: RoundTimes, *, keeps_up: bool = False, margin: float = TOLERANCE
) -> Choice:
    """Choose the largest k whose G(k)/T(k) is within 2% of the best, and at most argmax k/T(k).

    Near a minimum the expected loss relaxes toward F* + Φ(k) at a rate ∝ η, so reducing noise matters only once Φ(k) is
    comparable to F - F*. If no G(k) is positive, the loss is at its noise floor, and argmax k/T(k) is chosen.

    Args:
        keeps_up: Consider a k < n only if it gives at least `margin` times the results per second of waiting for all.

    Invariant: equal T(k) give n. At constant η, a smaller gap or a larger variance never gives a smaller k. Scaling all
    T, or the loss by a and η by 1/a, changes nothing. `keeps_up` never lowers k.
    Cost: O(len(times.ks)).
    Source: ours. Xu, Neglia, Sebastianelli 2020 (arXiv:2004.14696) maximize G(k)/T(k) with G from the smoothness bound
        (see `Dbw`), which charges the full noise at each step although it decays within about 1/(2ηλ) steps.
        The tolerance resolves ties and flat stretches of T toward larger k. The limit keeps an inaccurate F* from
        causing waits for stragglers.
    """
    n = times.n
    min_rate = margin * n / times.at(n) if keeps_up else 0.0
    points = [
        (k, duration_s)
        for k, duration_s in zip(times.ks, times.seconds, strict=True)
        if k / duration_s >= min_rate or k == n
    ]
    _, limit = max((k / seconds, k) for k, seconds in points)
    rates = {k: progress.gain(k) / seconds for k, seconds in points}
    best = max(rates.values())
    if not best > 0:
        return Choice(limit, limit, no_progress=True)
    largest_near_best = max(k for k, rate in rates.items() if rate >= TOLERANCE * best)
    return Choice(min(limit, largest_near_best), limit, no_progress=False)
