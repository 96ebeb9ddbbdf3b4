"""The AutoHAS policy: one softmax per decision, trained by REINFORCE."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import exp, isfinite, log, sqrt
from random import Random
from typing import Literal, NamedTuple, TypeAlias

from msgspec import Struct

from ripieno.orchestrator.engine.spaces.space_discretization import Category


def leave_one_out(rewards: Sequence[float]) -> list[float]:
    """Subtract from each of M >= 2 rewards the mean of the others: (r - mean)·M/(M - 1), which is unbiased."""
    count = len(rewards)
    mean = sum(rewards) / count
    return [(reward - mean) * count / (count - 1) for reward in rewards]


def rank(rewards: Sequence[float]) -> list[float]:
    """Replace each of M >= 2 rewards by its rank, from 0 for the lowest to 1. Ties get their mean rank."""
    ordered = sorted(rewards)
    return [
        (bisect_left(ordered, other) + bisect_right(ordered, other) - 1) / 2 / (len(ordered) - 1) for other in rewards
    ]


class RewardAverage(Struct):
    """Bias-corrected exponential moving average with `momentum` in [0, 1).

    It includes the latest reward, so the first advantage is exactly 0.
    """

    momentum: float
    weighted: float = 0.0
    weight: float = 0.0

    def take(self, reward: float) -> None:
        self.weighted = self.momentum * self.weighted + (1 - self.momentum) * reward
        self.weight = self.momentum * self.weight + (1 - self.momentum)

    @property
    def value(self) -> float:
        return self.weighted / self.weight


EPSILON = 1e-8  # without it, a rounding error of 1e-17 would become a full step


class Moments(Struct):
    """Running means of the gradient (`first`) and of its square (`second`) after `steps` steps."""

    steps: int
    first: list[float]
    second: list[float]


class Adam(Struct):
    """Adam for gradient ascent. A vector's first step moves each element by about the learning rate.

    Source: Kingma, Ba 2015, arXiv:1412.6980.
    """

    learning_rate: float
    beta1: float
    beta2: float
    moments: dict[int, Moments] = {}

    def step(self, number: int, vector: list[float], gradient: Sequence[float]) -> None:
        """Update the vector in place. It stays exactly unchanged while all its gradients have been zero."""
        zeros = [0.0] * len(vector)
        moments = self.moments.setdefault(number, Moments(0, zeros, list(zeros)))
        moments.steps += 1
        correct1, correct2 = 1 - self.beta1**moments.steps, 1 - self.beta2**moments.steps
        for index, slope in enumerate(gradient):
            first = moments.first[index] = self.beta1 * moments.first[index] + (1 - self.beta1) * slope
            second = moments.second[index] = self.beta2 * moments.second[index] + (1 - self.beta2) * slope * slope
            vector[index] += self.learning_rate * (first / correct1) / (sqrt(second / correct2) + EPSILON)


Cell: TypeAlias = tuple[int, ...]
"""A configuration as one option index per decision; INACTIVE for inactive decisions."""

INACTIVE = -1

Baseline: TypeAlias = Literal["leave_one_out", "average", "none"]


class Sample(NamedTuple):
    """An evaluated configuration. `log_probability` is under the policy that sampled it."""

    cell: Cell
    reward: float
    log_probability: float


@dataclass(frozen=True, slots=True)
class PolicySettings:
    """Hyperparameters of the policy.

    Attributes:
        learning_rate: Adam learning rate for the logits, > 0. The useful range of learning_rate · updates is 10 to 20.
        beta1, beta2: Adam betas, in [0, 1).
        baseline: Value subtracted from rewards. With a single sample, leave_one_out falls back to the moving average.
        momentum: Decay of the moving average, in [0, 1).
        entropy: Weight of the entropy bonus, >= 0.
        floor: ε in [0, 1). Each of n options keeps a probability of at least ε/n, so that it can recover.
        ratio_limit: Maximum importance weight of a sample from an older policy, >= 1.
        ranked: Use the ranks of an update's rewards. Otherwise rare large differences, such as a broken architecture's,
            drown the small ones among good configurations.
    """

    learning_rate: float = 0.3
    beta1: float = 0.9
    beta2: float = 0.999
    baseline: Baseline = "leave_one_out"
    momentum: float = 0.95
    entropy: float = 0.0
    floor: float = 0.0
    ratio_limit: float = 10.0
    ranked: bool = False


class PolicyState(Struct):
    """Logits indexed by [decision][option], optimizer state and the moving average of rewards."""

    logits: list[list[float]]
    adam: Adam
    average: RewardAverage


class Policy:
    """π(cell) = Π p_d(cell[d]) over the active decisions, with p_d = (1 - ε)·softmax(logits_d) + ε/n.

    Initially uniform. Pure: sampling uses the caller's generator. Decisions are indexed as in `discretize`.
    Holds: every p_d sums to 1; a decision with one option never changes; NaN and Inf rewards count as 0.
    Source: Dong, Tan, Yu, Peng, Gabrys, Le 2020, arXiv:2006.03656; moving average and hierarchy as in the released code
        of TuNAS. Ours adds the leave-one-out baseline, the floor and off-policy samples.
    """

    def __init__(self, decisions: Sequence[Category], settings: PolicySettings | None = None) -> None:
        self.decisions = tuple(decisions)
        self.settings = settings or PolicySettings()
        logits = [[0.0] * len(decision.options) for decision in decisions]
        adam = Adam(self.settings.learning_rate, self.settings.beta1, self.settings.beta2)
        self.state = PolicyState(logits, adam, RewardAverage(self.settings.momentum))

    def probabilities(self, number: int) -> list[float]:
        """Return the probabilities of a decision's options, given that the decision is active."""
        return self._apply_floor(_softmax(self.state.logits[number]))

    def draw(self, random: Random) -> Cell:
        """Sample a configuration, using one random number per active decision."""
        cell: list[int] = []
        for number, decision in enumerate(self.decisions):
            active = is_decision_active(decision, cell)
            cell.append(_pick(self.probabilities(number), random.random()) if active else INACTIVE)
        return tuple(cell)

    def log_probability(self, cell: Cell) -> float:
        """Return log π(cell); -inf if an option's probability underflows."""
        return sum(self._log_probability(number, option) for number, option in _iterate_active(cell))

    def score(self, cell: Cell) -> dict[int, list[float]]:
        """Return ∂ log π(cell) / ∂ logits for the active decisions; without a floor, onehot - softmax.

        Its expectation under the policy is zero.
        """
        score = {}
        for number, option in _iterate_active(cell):
            soft = _softmax(self.state.logits[number])
            share = self._share(soft, option)
            score[number] = [share * ((other == option) - p) for other, p in enumerate(soft)]
        return score

    def entropy(self, number: int) -> float:
        """Return a decision's entropy in nats, from 0 to log(options)."""
        return -sum(p * log(p) for p in self.probabilities(number) if p > 0)

    def update(self, samples: Sequence[Sample]) -> None:
        """Take one ascent step on mean(advantage · score) plus the entropy bonus. Do nothing without samples.

        Samples from an older policy are weighted by π_now / π_then, up to ratio_limit. With a baseline, equal rewards
        and constant offsets have no effect. Do not pass a missing result as a reward of 0: slow configurations would
        die out.
        Cost: O(samples · options), 60 µs for four samples of three decisions.
        """
        if not samples:
            return
        advantages = self._compute_advantages([sample.reward if isfinite(sample.reward) else 0.0 for sample in samples])
        gradient: dict[int, list[float]] = {}
        for sample, advantage in zip(samples, advantages, strict=True):
            ratio = exp(min(self.log_probability(sample.cell) - sample.log_probability, 700.0))
            weight = min(ratio, self.settings.ratio_limit) * advantage / len(samples)
            for number, score in self.score(sample.cell).items():
                slope = gradient.setdefault(number, [0.0] * len(score))
                _add(slope, weight, score)
                if self.settings.entropy:
                    _add(slope, self.settings.entropy / len(samples), self._compute_entropy_gradient(number))
        for number, slope in gradient.items():  # a decision that no sample activated keeps its logits and moments
            self.state.adam.step(number, self.state.logits[number], slope)

    def shift(self, options: Mapping[int, int], amount: float) -> None:
        """Add `amount` to the logit of one option of each of these decisions."""
        for number, option in options.items():
            self.state.logits[number][option] += amount

    def remove_lead(self, number: int) -> None:
        """Make a decision's most probable option only as probable as the second one."""
        logits = self.state.logits[number]
        second = sorted(logits)[-2:][0]
        logits[:] = [min(logit, second) for logit in logits]

    def _compute_advantages(self, rewards: Sequence[float]) -> list[float]:
        if self.settings.ranked and len(rewards) > 1:
            rewards = rank(rewards)
        self.state.average.take(sum(rewards) / len(rewards))
        if self.settings.baseline == "none":
            return list(rewards)
        if self.settings.baseline == "leave_one_out" and len(rewards) > 1:
            return leave_one_out(rewards)
        return [reward - self.state.average.value for reward in rewards]

    def _apply_floor(self, soft: Sequence[float]) -> list[float]:
        floor = self.settings.floor
        return [(1 - floor) * p + floor / len(soft) for p in soft] if floor else list(soft)

    def _share(self, soft: Sequence[float], option: int) -> float:
        """Return the fraction of an option's probability that depends on the logits; 1 without a floor."""
        floor = self.settings.floor
        return (1 - floor) * soft[option] / self._apply_floor(soft)[option] if floor else 1.0

    def _log_probability(self, number: int, option: int) -> float:
        logits = self.state.logits[number]
        if self.settings.floor:
            return log(self.probabilities(number)[option])
        top = max(logits)
        return logits[option] - top - log(sum(exp(logit - top) for logit in logits))

    def _compute_entropy_gradient(self, number: int) -> list[float]:
        """Return ∂ entropy / ∂ logits."""
        soft = _softmax(self.state.logits[number])
        pulls = [
            -(1 - self.settings.floor) * p * (log(mixed) + 1) if p > 0 else 0.0
            for p, mixed in zip(soft, self._apply_floor(soft), strict=True)
        ]
        total = sum(pulls)
        return [pull - p * total for pull, p in zip(pulls, soft, strict=True)]


def is_decision_active(decision: Category, cell: Sequence[int]) -> bool:
    """Return True if a decision is active. `cell` must hold the options of all earlier decisions."""
    return decision.parent is None or cell[decision.parent] == decision.parent_option


def _iterate_active(cell: Cell) -> Iterator[tuple[int, int]]:
    return ((number, option) for number, option in enumerate(cell) if option != INACTIVE)


def _softmax(logits: Sequence[float]) -> list[float]:
    top = max(logits)
    weights = [exp(logit - top) for logit in logits]
    total = sum(weights)
    return [weight / total for weight in weights]


def _pick(probabilities: Sequence[float], number: float) -> int:
    """Return the option whose interval of [0, 1) contains `number`; never one with probability 0."""
    last = 0
    for option, probability in enumerate(probabilities):
        if probability > 0:
            last = option
            if number < probability:
                return option
            number -= probability
    return last


def _add(target: list[float], factor: float, addend: Sequence[float]) -> None:
    for number, value in enumerate(addend):
        target[number] += factor * value
