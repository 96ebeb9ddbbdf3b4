"""The `dbw` quorum: dynamic backup workers as published."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Annotated, Any, ClassVar, Literal, cast

from msgspec import Meta

from ripieno.orchestrator.engine.core.messages import Decision, Evidence, Json
from ripieno.orchestrator.engine.core.quorum_config_requirements import Need
from ripieno.orchestrator.train.backup_workers.arrival_time_estimation import fit_order_table, parse_rank_times
from ripieno.orchestrator.train.backup_workers.gradient_noise_estimation import (
    StepEstimates,
    estimate_curvature_from_losses,
    estimate_curvature_from_step,
    estimate_gradient_norm2,
    estimate_variance,
)
from ripieno.orchestrator.train.backup_workers.loss_and_gradient_norms import Step, read_step
from ripieno.orchestrator.train.backup_workers.round_time_estimates import RoundTimes, estimate_tail

SAMPLES = 5
STEPS = 50
LOSS_RISE = 1.01


@dataclass(frozen=True, slots=True)
class Dbw:
    """Wait for the k with the largest guaranteed loss decrease per second.

    That is argmax G(k)/T(h, k); see `maximize_decrease_rate`. T is estimated from arrival times, given that the
    previous round waited for h (see `fit_order_table`), plus the round's `Tail`.

    It waits for all workers until V, L and T can be estimated, and when no k predicts progress. After the loss rises by
    1%, it waits for at least one more than before. It is seldom more than 10% slower than `full`. However, one step's
    loss decrease is very noisy: with small batches k stays near n, and with η ∝ k it returns to n for ten rounds at a
    time. `dynamic` does better in both cases.

    Cost: one `fit_order_table` per decision. Memory: at most 110 numbers and 24 times.
    Source: Xu, Neglia, Sebastianelli 2020, arXiv:2004.14696, from a secondary description, so constants may differ.
    """

    needs: ClassVar = frozenset({Need.GRADIENTS, Need.STEPS, Need.LATE})
    discards_freely: ClassVar = True

    curvature: Annotated[
        Literal["losses", "steps"],
        Meta(
            description="how to estimate the curvature of the loss. `losses` uses the last 5 loss values, as in the "
            "paper. `steps` uses the gradient changes over the last 50 steps, which is less noisy but works only with "
            "plain SGD"
        ),
    ] = "losses"

    def __post_init__(self) -> None:
        if self.curvature not in ("losses", "steps"):
            raise ValueError(f"quorum.dbw.curvature must be 'losses' or 'steps', got {self.curvature!r}")

    def decide(self, evidence: Evidence) -> Decision:
        n = evidence.present
        past = _Memory.from_json(evidence.memory)
        now = past if past.round == evidence.round else self._observe_step(past, evidence)
        table = fit_order_table(
            evidence.arrivals, n, current=now.waited_for or n, by_rank=parse_rank_times(now.by_rank)
        )
        if table is not None:
            now = replace(now, by_rank=table.memory())
        if table is None or now.last is None or not now.variances or not now.curvatures:
            return now.decided(n, f"no statistics yet: {_describe_missing(now, timed=table is not None)}")
        times = estimate_tail(evidence).extend(table.after(now.waited_for or n))
        landscape = Landscape(now.last.gradient_norm2, now.last.variance, now.mean_curvature, now.last.step)
        numbers = (
            f"squared gradient norm {landscape.gradient_norm2:.3g}, variance {landscape.variance:.3g}, "
            f"curvature {landscape.curvature:.3g}"
        )
        best = maximize_decrease_rate(landscape, times)
        if best is None:
            return now.decided(n, f"the loss is not expected to fall with any quorum; {numbers}")
        at_least = min(now.last.step.k + 1, n) if now.loss_rose else 1
        k = max(best, at_least)
        reason = (
            f"the loss rose after a step with {now.last.step.k} gradients, so this step needs more"
            if k > best
            else "this quorum lowers the loss fastest"
        )
        return now.decided(k, f"{reason}; {times.describe_step(k)}, {numbers}")

    def _observe_step(self, past: _Memory, evidence: Evidence) -> _Memory:
        """Return the history updated with the latest step."""
        now = replace(past, round=evidence.round, waited_for=past.wait_for)
        step = read_step(evidence.signals)
        if step is None:
            return now
        sample = estimate_variance(step, past.last.step.k if past.last else None)
        variances = past.variances if sample is None else (*past.variances, sample)[-SAMPLES:]
        variance = fmean(variances) if variances else 0.0
        return replace(
            now,
            last=StepEstimates(step, max(estimate_gradient_norm2(step, variance), 0.0), variance),
            variances=variances,
            curvatures=(*past.curvatures, *self._sample_curvature(past, step))[-self._window :],
            loss_rose=past.last is not None and step.loss > LOSS_RISE * past.last.step.loss,
        )

    def _sample_curvature(self, past: _Memory, step: Step) -> tuple[tuple[float, float], ...]:
        """Return this step's sample of L as (numerator, denominator), if it has one."""
        if past.last is None or not past.variances:
            return ()
        if self.curvature == "losses":
            sample = estimate_curvature_from_losses(past.last, step)
            return () if sample is None else ((sample, 1.0),)
        fraction = estimate_curvature_from_step(past.last, step)
        return () if fraction is None else (fraction,)

    @property
    def _window(self) -> int:
        return SAMPLES if self.curvature == "losses" else STEPS


def _describe_missing(past: _Memory, *, timed: bool) -> str:
    if past.last is None:
        return "no step completed"
    if not past.variances:
        return "the gradient variance has not been measured"
    return "the curvature estimate needs two steps" if timed else "no round completed"


@dataclass(frozen=True, slots=True)
class _Memory:
    """The quorum's state between decisions.

    Attributes:
        round: The latest round decided.
        last: The latest usable step and its estimates.
        variances: Samples of V, newest last.
        curvatures: Samples of L as (numerator, denominator).
        loss_rose: The loss rose at the latest step.
        by_rank: See `OrderTable`.
        wait_for: The latest decision.
        waited_for: The final decision of the previous round; 0 if there was none.
    """

    round: int | None = None
    last: StepEstimates | None = None
    variances: tuple[float, ...] = ()
    curvatures: tuple[tuple[float, float], ...] = ()
    loss_rose: bool = False
    by_rank: Json = None
    wait_for: int = 0
    waited_for: int = 0

    @property
    def mean_curvature(self) -> float:
        """The estimate of L, >= 0. Requires at least one sample."""
        return max(sum(top for top, _ in self.curvatures) / sum(bottom for _, bottom in self.curvatures), 0.0)

    def decided(self, wait_for: int, why: str) -> Decision:
        return Decision(wait_for, why, memory=replace(self, wait_for=wait_for).to_json())

    def to_json(self) -> Json:
        last = self.last
        return {
            "round": self.round,
            "last": None if last is None else [last.step.to_json(), last.gradient_norm2, last.variance],
            "variances": list(self.variances),
            "curvatures": [list(fraction) for fraction in self.curvatures],
            "loss_rose": self.loss_rose,
            "by_rank": self.by_rank,
            "wait_for": self.wait_for,
            "waited_for": self.waited_for,
        }

    @classmethod
    def from_json(cls, memory: Json) -> _Memory:
        if memory is None:
            return cls()
        past = dict(cast(Mapping[str, Any], memory))
        if past["last"] is not None:
            step, norm2, variance = past["last"]
            past["last"] = StepEstimates(Step.from_json(step), norm2, variance)
        past["variances"] = tuple(past["variances"])
        past["curvatures"] = tuple((top, bottom) for top, bottom in past["curvatures"])
        return cls(**past)


@dataclass(frozen=True, slots=True)
class Landscape:
    """Local estimates of the loss surface.

    Attributes:
        gradient_norm2: N = ‖∇F‖² >= 0, in (loss/weight)².
        variance: V >= 0, in (loss/weight)².
        curvature: L >= 0, in loss/weight².
        step: The latest step, for its effective learning rate and how that scales with k.
    """

    gradient_norm2: float
    variance: float
    curvature: float
    step: Step

    def gain(self, k: int) -> float:
        """Return G(k) = (η - Lη²/2)·N - (Lη²/2)·V/k with η = η(k), a lower bound on the expected loss decrease."""
        eta = self.step.learning_rate_at(k)
        noise = self.curvature * eta * eta / 2
        return (eta - noise) * self.gradient_norm2 - noise * self.variance / k


def maximize_decrease_rate(landscape: Landscape, times: RoundTimes) -> int | None:
    """Return argmax G(k)/T(k), preferring the larger k on ties, or None if no G(k) is positive.

    Invariant: equal T(k) give n (at constant η, and for any η(k) < 1/L).
    Cost: O(len(times.ks)).
    Source: Xu, Neglia, Sebastianelli 2020, arXiv:2004.14696. The tie rule is ours.
    """
    rates = [(landscape.gain(k) / seconds, k) for k, seconds in zip(times.ks, times.seconds, strict=True)]
    rate, k = max(rates)
    return k if rate > 0 else None
