"""The default `dynamic` quorum: dynamic backup workers, driven by gradient noise and per-worker round trips.

It maximizes the progress per second toward the noise floor of k averaged gradients.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from math import inf
from statistics import fmean
from typing import Annotated, Any, ClassVar, Literal, NamedTuple, cast

from msgspec import Meta, convert

from ripieno.orchestrator.engine.core.messages import Decision, Evidence, Json
from ripieno.orchestrator.engine.core.quorum_config_requirements import Need
from ripieno.orchestrator.train.backup_workers.gradient_noise_estimation import estimate_variance
from ripieno.orchestrator.train.backup_workers.lasting_delays import count_lasting_stragglers
from ripieno.orchestrator.train.backup_workers.loss_and_gradient_norms import Step, read_step
from ripieno.orchestrator.train.backup_workers.round_time_estimates import RoundTimes
from ripieno.orchestrator.train.backup_workers.round_time_monte_carlo import EVERY_K_UP_TO, estimate_round_times
from ripieno.orchestrator.train.backup_workers.worker_contention_detection import Contention
from ripieno.orchestrator.train.backup_workers.worker_speed_and_batch_cost import Causes, find_causes

SMOOTHED = 30
PLATEAU = 60

NOISE_PRICE = 2.0
TOLERANCE = 0.98


@dataclass(frozen=True, slots=True)
class LossHistory:
    """Recent losses and the resulting estimate of their lower bound.

    Attributes:
        losses: At most the last 60, newest last.
        since_reset: Number of losses since the last plateau.
        floor: F*.
        least: The user's known lower bound (0 for cross entropy). F* never goes below it.
    """

    losses: tuple[float, ...] = ()
    since_reset: int = 0
    floor: float = 0.0
    least: float = 0.0

    @property
    def mean(self) -> float:
        """F, the mean of the last 30 losses. Requires at least one."""
        return fmean(self.losses[-SMOOTHED:])

    @property
    def gap(self) -> float:
        """F - F*."""
        return self.mean - self.floor

    def after(self, loss: float, noise_floor: float) -> LossHistory:
        """Return the history with one more loss, from a step whose noise floor is Φ = `noise_floor` >= 0.

        A plateau is detected when 60 losses have arrived since the last one and the newer 30 are no lower on average
        than the older 30. The loss is then at its noise floor, so F* = max(F*, F - Φ), which at least doubles the next
        k. F* stays below F - Φ/2.
        """
        history = replace(self, losses=(*self.losses, loss)[-PLATEAU:], since_reset=self.since_reset + 1)
        mean, floor, since_reset = history.mean, history.floor, history.since_reset
        half = PLATEAU // 2
        if since_reset >= PLATEAU and fmean(history.losses[half:]) >= fmean(history.losses[:half]):
            floor, since_reset = max(floor, mean - noise_floor), 0
        return replace(history, floor=max(min(floor, mean - noise_floor / 2), self.least), since_reset=since_reset)


VARIANCES = 5
REFRESH_ROUNDS = 4

OVERRUN = 1.5
"""With aim "epochs", T(k) is simulated again after a round that took this many times longer than predicted."""

MARGIN = 1.03
"""With aim "epochs", the predicted speedup that a k < n needs. It covers the error of the estimates."""

PROBE_ROUNDS = 64
"""While delays follow the batches, one round in this many discards its last gradient, to check that they still do."""


@dataclass(frozen=True, slots=True)
class Dynamic:
    """Wait for the k with the most predicted progress per second.

    k lies between 1 and argmax k/T(k); see `Progress`. It is small while the loss is far above the gradient noise
    floor, and grows as the loss approaches it. It is never so large that stragglers lower the throughput and, with aim
    "epochs", never so small that an epoch takes longer than with `full`.

    T(k) is simulated from each worker's round trips (see `estimate_round_times`), every fourth round and when the
    number of workers changes. It includes the exchange and optimizer step (see `Tail`). With aim "epochs", it is also
    simulated after an unexpectedly slow round, and the quorum avoids any k that is measured to be slower than waiting
    for all (see `Contention`).

    If rounds wait for discarded batches, it takes the first k only once retries have shown that delays do not follow
    the batches. Otherwise it waits for all but the slow workers. Each round then has a deadline; see `find_causes`.
    If delays last, it takes the first gradients of whichever workers are fast; see `count_lasting_stragglers`.

    It waits for all workers until it has a gradient variance and timings for half of them. The first round waits at
    most twice the first arrival time, but for at least half of the workers. Steps with missing or non-finite signals
    are skipped.

    Invariant: all state is in `Decision.memory` (at most 90 numbers, T(k) and the slow workers).
    Cost: 1 ms per refresh at 10 workers, at most 11 ms up to 10,000; 0.03 ms otherwise (one core).
    Source: ours, after Xu, Neglia, Sebastianelli 2020, arXiv:2004.14696. Their rule (`dbw`) needs a measurable loss
        decrease per step; with small batches it waits for nearly all workers.
    """

    needs: ClassVar = frozenset({Need.GRADIENTS, Need.ONE_EACH})
    statistics_every: ClassVar = 16
    """Steps between the costly statistics. Of those it needs only the effective learning rate, which changes slowly."""

    loss_floor: Annotated[
        float,
        Meta(
            ge=-1e30,
            le=1e30,
            description="lowest value that the training loss can reach, such as 0 for cross-entropy",
        ),
    ] = 0.0

    aim: Annotated[
        Literal["epochs", "loss"],
        Meta(
            description="what to optimize when choosing how many gradients to wait for. With `epochs`, an epoch takes "
            "no longer than if every step waited for all workers. With `loss`, the loss falls fastest per second, "
            "but an epoch may take several times longer"
        ),
    ] = "epochs"

    def __post_init__(self) -> None:
        if not abs(self.loss_floor) < inf:
            raise ValueError(f"dynamic needs a finite loss_floor, got {self.loss_floor}")

    @property
    def discards_freely(self) -> bool:
        """True if k may be so small that most gradients are discarded."""
        return self.aim == "loss"

    def decide(self, evidence: Evidence) -> Decision:
        past = _Memory.from_json(evidence.memory, loss_floor=self.loss_floor)
        now = past if past.round == evidence.round else self._observe_step(past, evidence)
        if now.step is None and now.first == evidence.round:
            return now.decide_first_round(evidence)
        if evidence.retries is not None and now is not past:
            now = _refresh_causes(now, evidence)
        decision = self._choose(now, evidence)
        return decision if now.causes is None else _skip_stalled(decision, now.causes.deadline_s, evidence)

    def _choose(self, now: _Memory, evidence: Evidence) -> Decision:
        n = evidence.present
        if now.step is None:
            return now.decided(n, "no statistics yet: no optimizer step has completed")
        if not (now.variances or now.causes):
            return now.decided(n, "no statistics yet on the gradient variance")
        for_epochs = self.aim == "epochs"
        now = _refresh_times(now, evidence, overdue=2.0 if for_epochs else 1.0)
        if now.times is None or now.step is None:
            return now.decided(n, "no statistics yet on the speed of most workers")
        times = now.times
        if now.causes is None:
            progress = Progress(now.step, fmean(now.variances), now.losses.gap)
            choice = maximize_progress_rate(progress, times, keeps_up=for_epochs)
            decision = Decision(choice.k, _explain_choice(choice, progress, times))
        else:
            decision = _skip_only_where_it_pays(
                _maximize_throughput(times), now.causes, evidence.round - now.probed, times
            )
            decision = _skip_lasting_stragglers(decision, now.stragglers, times)
            now = replace(now, probed=evidence.round) if decision.wait_for + len(decision.backups) < n else now
        if for_epochs:
            decision, contention = now.contention.check(decision, evidence, times)
            now = replace(now, contention=contention)
        return decision._replace(memory=replace(now, wait_for=decision.wait_for).to_json())

    def _observe_step(self, past: _Memory, evidence: Evidence) -> _Memory:
        """Return the history updated with the latest step."""
        first = evidence.round if past.first is None else past.first
        now = replace(past, first=first, round=evidence.round, times_age=past.times_age + 1)
        step = read_step(evidence.signals)
        if step is None:
            return now
        sample = estimate_variance(step, past.step.k if past.step else None)
        variances = past.variances if sample is None else (*past.variances, sample)[-VARIANCES:]
        variance = fmean(variances) if variances else 0.0
        noise_floor = Progress(step, variance, 0.0).noise_floor(step.k)
        return replace(now, step=step, variances=variances, losses=past.losses.after(step.loss, noise_floor))


def is_skipping_stragglers(memory: Json) -> bool:
    """Return whether the decision with this memory of `Dynamic` skips lasting stragglers, and so is no probe."""
    return isinstance(memory, Mapping) and bool(memory.get("stragglers"))


def _refresh_causes(past: _Memory, evidence: Evidence) -> _Memory:
    is_stale = _are_times_stale(past, evidence)
    now = replace(past, causes=find_causes(evidence)) if is_stale else past
    if now.causes and (is_stale or evidence.present <= EVERY_K_UP_TO):
        now = replace(now, stragglers=count_lasting_stragglers(evidence, now.causes, past.stragglers))
    return now


def _skip_lasting_stragglers(decision: Decision, stragglers: int, times: RoundTimes) -> Decision:
    """Take the first gradients instead of naming backups, since a name is wrong as soon as the straggler moves."""
    if not stragglers:
        return decision
    k = max(times.n - stragglers, 1)
    if decision.wait_for < k and not decision.backups:  # heavy tails make even fewer gradients pay
        return decision
    return Decision(k, f"{stragglers} of {times.n} workers are slow at present, so the first gradients are used")


def _maximize_throughput(times: RoundTimes) -> Decision:
    """Choose k where retries are awaited. A small k then gives no more steps per second, only more retries."""
    rates = {k: k / seconds for k, seconds in zip(times.ks, times.seconds, strict=True)}
    k = max(k for k, rate in rates.items() if MARGIN * rate >= max(rates.values()))
    return Decision(k, f"this quorum gives the most gradients per second; {times.describe_step(k)}")


def _skip_only_where_it_pays(first_k: Decision, causes: Causes, since_probe: int, times: RoundTimes) -> Decision:
    """Limit a decision to take the first k results, which assumes that a delay says nothing about its batch."""
    slow = causes.slow_workers[: times.n - 1]
    others = times.n - len(slow)
    if causes.batches_vary is False or first_k.wait_for == others:
        return first_k._replace(backups=slow if first_k.wait_for <= others else ())
    if others > max(first_k.wait_for, 2) and since_probe >= (PROBE_ROUNDS if causes.batches_vary else 1):
        # Of two workers, the one left would have to do every retry, which leaves too little to gain.
        why = "the last gradient is skipped, and its retry will show whether the worker or the batch was slow"
        return Decision(others - 1, f"{why}; {times.describe_step(others - 1)}", backups=slow)
    why = "only workers that are slow on every batch are skipped" if slow else "skipping a long batch saves no time"
    return Decision(others, f"{why}; {times.describe_step(others)}", backups=slow)


def _skip_stalled(decision: Decision, limit_s: float, evidence: Evidence) -> Decision:
    """Add the round's deadline, and stop waiting for workers whose earlier gradient has already exceeded it."""
    oldest_s = max(limit_s, evidence.now_s - evidence.opened_s)
    backups = {*decision.backups, *(worker for worker, busy_s in evidence.in_flight_s.items() if busy_s > oldest_s)}
    if 0 < (others := evidence.present - len(backups)) < decision.wait_for:
        why = "workers that have stalled on an earlier gradient are skipped"
        decision = decision._replace(wait_for=others, why=why, backups=tuple(sorted(backups)))
    deadline_s = min(max(evidence.opened_s + limit_s, evidence.now_s), decision.deadline_s or inf)
    return decision._replace(deadline_s=deadline_s, at_least=-(-decision.wait_for // 2))


def _are_times_stale(past: _Memory, evidence: Evidence) -> bool:
    times = past.times
    if times is None or times.n != evidence.present or past.times_age >= REFRESH_ROUNDS:
        return True
    if past.causes is not None and past.causes.batches_vary is None and past.probed == evidence.round - 1:
        return True
    last_opened_s = past.contention.opened_s
    return last_opened_s is not None and evidence.opened_s - last_opened_s > OVERRUN * times.at(past.wait_for)


def _refresh_times(past: _Memory, evidence: Evidence, overdue: float) -> _Memory:
    """Update T(k) for the present workers: simulate at most once per round, and rescale if membership changes again."""
    n, times = evidence.present, past.times
    if past.times_age == 0:  # already simulated in this round
        return past if times is None or times.n == n else replace(past, times=times.rescale_to(n))
    if not _are_times_stale(past, evidence):
        return past
    fresh = estimate_round_times(evidence, current=past.wait_for, overdue=overdue)
    return replace(past, times=fresh, times_age=0)


def _explain_choice(choice: Choice, progress: Progress, times: RoundTimes) -> str:
    k = choice.k
    if choice.no_progress:
        reason = "the loss is not expected to fall with any quorum, and this one gives the most gradients per second"
    elif k > maximize_progress_rate(progress, times).k:
        reason = "a smaller quorum would lower the loss faster, but would make an epoch take too long"
    elif k == choice.limit < times.n:
        reason = "a larger quorum would give fewer gradients per second"
    else:
        reason = "this quorum lowers the loss fastest"
    return f"{reason}; {times.describe_step(k)}, loss gap {progress.gap:.3g}, noise {progress.noise_floor(k):.3g}"


@dataclass(frozen=True, slots=True)
class _Memory:
    """The quorum's state between decisions.

    Attributes:
        first: The first round decided.
        round: The latest round decided.
        step: The latest usable step.
        variances: Samples of V, newest last.
        times: T(k), estimated `times_age` rounds ago.
        wait_for: The latest decision.
        probed: The latest round that did not wait for a worker of normal speed.
        stragglers: The number of workers with a lasting delay.
    """

    losses: LossHistory
    first: int | None = None
    round: int | None = None
    step: Step | None = None
    variances: tuple[float, ...] = ()
    times: RoundTimes | None = None
    times_age: int = 0
    wait_for: int = 1
    contention: Contention = field(default_factory=Contention)
    causes: Causes | None = None
    probed: int = 0
    stragglers: int = 0

    def decide_first_round(self, evidence: Evidence) -> Decision:
        """Decide the first round, for which no timings exist."""
        n, now_s = evidence.present, evidence.now_s
        deadline_s = now_s + max(now_s - evidence.opened_s, 0.0)
        minimum = min(max(-(-n // 2), 2), n)
        why = (
            "no statistics yet, so the step waits for all workers except those that take over twice as long as the "
            f"fastest; needs at least {minimum} gradients"
        )
        return self.decided(n, why)._replace(deadline_s=deadline_s, at_least=minimum)

    def decided(self, wait_for: int, why: str) -> Decision:
        return Decision(wait_for, why, memory=replace(self, wait_for=wait_for).to_json())

    def to_json(self) -> Json:
        return {
            "first": self.first,
            "round": self.round,
            "step": None if self.step is None else self.step.to_json(),
            "variances": list(self.variances),
            "losses": list(self.losses.losses),
            "since_reset": self.losses.since_reset,
            "floor": self.losses.floor,
            "times": None if self.times is None else self.times.to_json(),
            "times_age": self.times_age,
            "wait_for": self.wait_for,
            "contention": self.contention.to_json(),
            "causes": self.causes and [list(self.causes.slow_workers), *self.causes[1:]],
            "probed": self.probed,
            **({"stragglers": self.stragglers} if self.stragglers else {}),
        }

    @classmethod
    def from_json(cls, memory: Json, *, loss_floor: float) -> _Memory:
        if memory is None:
            return cls(LossHistory(floor=loss_floor, least=loss_floor))
        past = cast(Mapping[str, Any], memory)
        losses = LossHistory(tuple(past["losses"]), past["since_reset"], past["floor"], loss_floor)
        return cls(
            losses=losses,
            first=past["first"],
            round=past["round"],
            step=None if past["step"] is None else Step.from_json(past["step"]),
            variances=tuple(past["variances"]),
            times=None if past["times"] is None else RoundTimes.from_json(past["times"]),
            times_age=past["times_age"],
            wait_for=past["wait_for"],
            contention=Contention.from_json(past.get("contention")),
            causes=convert(past.get("causes"), Causes | None),
            probed=past.get("probed", 0),
            stragglers=past.get("stragglers", 0),
        )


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


def maximize_progress_rate(progress: Progress, times: RoundTimes, *, keeps_up: bool = False) -> Choice:
    """Choose the largest k whose G(k)/T(k) is within 2% of the best, and at most argmax k/T(k).

    Near a minimum the expected loss relaxes toward F* + Φ(k) at a rate ∝ η, so reducing noise matters only once Φ(k) is
    comparable to F - F*. If no G(k) is positive, the loss is at its noise floor, and argmax k/T(k) is chosen.

    Args:
        keeps_up: Consider a k < n only if it gives at least MARGIN times the results per second of waiting for all.

    Invariant: equal T(k) give n. At constant η, a smaller gap or a larger variance never gives a smaller k. Scaling all
    T, or the loss by a and η by 1/a, changes nothing. `keeps_up` never lowers k.
    Cost: O(len(times.ks)).
    Source: ours. Xu, Neglia, Sebastianelli 2020 (arXiv:2004.14696) maximize G(k)/T(k) with G from the smoothness bound
        (see `Dbw`), which charges the full noise at each step although it decays within about 1/(2ηλ) steps.
        The tolerance resolves ties and flat stretches of T toward larger k. The limit keeps an inaccurate F* from
        causing waits for stragglers.
    """
    n = times.n
    min_rate = MARGIN * n / times.at(n) if keeps_up else 0.0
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
