"""`pbt`: population-based training.

Its PB2 variant chooses a member's next hyperparameters from a Gaussian process of recent score improvements.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import log, sqrt
from random import Random
from typing import Annotated, Literal
from warnings import catch_warnings

from msgspec import Meta, Struct

from ripieno.orchestrator.engine.core.journaled_choices import CONFIG, recall
from ripieno.orchestrator.engine.core.messages import Json
from ripieno.orchestrator.engine.spaces.search_space import Choice, Config, Domain, Float, Int, Space
from ripieno.orchestrator.engine.spaces.trial_score import WORST, rank_trials
from ripieno.orchestrator.search.methods.searcher_interface import Checkpoint, Scope, Segment
from ripieno.orchestrator.search.methods.successive_halving_brackets import BUDGET_TOLERANCE
from ripieno.orchestrator.search.methods.unit_cube_encoding import count_dimensions, decode_point, encode_config

FACTORS = (0.8, 1.2)


MAX_FAILURES = 3  # failed segments after which a member is dropped

MIN_GAINS, MAX_GAINS = 8, 200  # observations: the minimum for a fit, and how many of the newest are used
UCB_CANDIDATES = 500  # random candidates, of which the best is taken
CLIP_SIGMAS = 2.0  # observations are clipped to this many standard deviations


class Member(Struct):
    """One member of the population.

    Attributes:
        config: Current configuration.
        trained: Configuration that produced its latest checkpoint.
        score: Score of that checkpoint; None before the first.
    """

    config: dict[str, Json]
    trained: dict[str, Json] = {}
    epochs: float = 0.0
    score: float | None = None
    end: float = 0.0  # end of the running segment
    source: Checkpoint | None = None  # source of the running segment
    running: bool = False
    before: float = WORST  # score of that source
    segments: int = 0  # segments started
    failures: int = 0


class State(Struct):
    """Searcher state. `gains` holds the score improvements of recent segments, for PB2 only."""

    members: list[Member] = []
    gains: list[Gain] = []


class Pbt:
    """Population-based training: the worst trials copy the weights and settings of the best, and vary the settings.

    All scope.trials form one population, ranked by their latest scores. The member with the fewest epochs goes next, so
    a population larger than the pool stays in step. If it is among the worst floor(q·n) of the n scored members, it
    copies a random one of the best floor(q·n), with settings varied by `perturb_config` or `suggest_pb2`. Otherwise it
    continues unchanged.

    q is quantile; 0 disables copying.
    Holds: the population size is constant; top members never change; every member ends at scope.epochs. A diverged
    member copies any healthy one, or restarts if there is none.
    Source: Jaderberg et al. 2017, arXiv:1711.09846, with Ray Tune's constants; for PB2 see `suggest_pb2`. Ours: a
        member that copies one with fewer epochs also trains the difference, so its epochs only increase.
    """

    def __init__(
        self,
        scope: Scope,
        interval: Annotated[
            float | None, Meta(gt=0, le=1e6, description="epochs between exploit steps. Default: epochs / 5")
        ] = None,
        quantile: Annotated[
            float,
            Meta(
                ge=0,
                le=0.5,
                description="fraction of the population that is replaced at each interval. With 0.25, the worst "
                "quarter of the trials copy weights and settings from the best quarter",
            ),
        ] = 0.25,
        resample: Annotated[
            float,
            Meta(
                ge=0,
                le=1,
                description="probability that a hyperparameter copied from a better trial is resampled from "
                "search.space instead of being changed slightly",
            ),
        ] = 0.25,
        explore: Annotated[
            Literal["perturb", "gp"],
            Meta(
                description="how hyperparameters are varied after they are copied from a better trial. `perturb` "
                "changes them randomly, and `gp` chooses them with a Gaussian process (PB2)"
            ),
        ] = "perturb",
    ) -> None:
        self._scope, self._quantile, self._resample = scope, quantile, resample
        self._model_based = explore == "gp"
        self._interval = scope.round_up(scope.epochs / 5 if interval is None else interval)
        configs = [*scope.queued, *map(scope.config, range(len(scope.queued), scope.trials))]
        self.state = State([Member(dict(config)) for config in configs])

    def next(self) -> Segment | None:
        members = self.state.members
        waiting = [trial for trial, member in enumerate(members) if self._is_training(member) and not member.running]
        if not waiting:
            return None
        trial = min(waiting, key=lambda trial: (members[trial].epochs, trial))
        member = members[trial]
        source = self._choose_source(trial, Random(f"{self._scope.seed} turn {trial} {member.segments}"))
        member.config = recall(CONFIG, lambda: member.config)
        start = 0.0 if source is None else source.epochs
        end = max(member.epochs, start) + self._interval
        member.end = self._scope.epochs if end > self._scope.epochs * (1 - BUDGET_TOLERANCE) else end
        member.source, member.running, member.segments = source, True, member.segments + 1
        member.before = WORST if source is None else members[source.trial].score or 0.0
        return Segment(trial, member.config, member.end, source)

    def told(self, trial: int, score: float) -> None:
        member = self.state.members[trial]
        if self._model_based and member.source is not None and score > WORST:
            start = member.source.epochs
            rate = (score - member.before) / (member.end - start)
            self.state.gains = [*self.state.gains, Gain(member.config, start / self._scope.epochs, rate)][-MAX_GAINS:]
        member.running, member.score, member.epochs, member.trained = False, score, member.end, member.config

    def failed(self, trial: int) -> None:
        member = self.state.members[trial]
        member.running, member.score = False, WORST
        member.failures += 1

    def retire(self, trial: int) -> None:
        """Let a member that has ended by itself neither train nor donate again."""
        self.state.members[trial].epochs = self._scope.epochs

    def drop(self, trial: int) -> None:
        """End a member's segment, and remove it from the population and its ranking."""
        member = self.state.members[trial]
        member.running = False
        member.score = None
        self.retire(trial)

    @property
    def epochs(self) -> float:
        return self._scope.trials * self._scope.epochs

    @property
    def finished(self) -> bool:
        return not any(self._is_training(member) for member in self.state.members)

    def needed(self) -> Iterable[Checkpoint]:
        for trial, member in enumerate(self.state.members):
            if member.running and member.source is not None:
                yield member.source
            if self._has_valid_score(member) and self._is_training(member) and member.source != (trial, member.epochs):
                yield Checkpoint(trial, member.epochs)

    def _is_training(self, member: Member) -> bool:
        return member.running or (member.failures < MAX_FAILURES and member.epochs < self._scope.epochs)

    def _has_valid_score(self, member: Member) -> bool:
        return member.score is not None and member.score > WORST

    def _choose_source(self, trial: int, random: Random) -> Checkpoint | None:
        """Choose the checkpoint for the member's next segment, and update its settings if it copies another member."""
        members = self.state.members
        member = members[trial]
        if member.score is None:
            return None
        order = rank_trials({number: other.score for number, other in enumerate(members) if other.score is not None})
        size = int(self._quantile * len(order) + BUDGET_TOLERANCE)
        best = [
            donor
            for donor in (order[:size] if self._has_valid_score(member) else order)
            if self._can_donate(donor, trial)
        ]
        if self._has_valid_score(member) and (trial not in order[len(order) - size :] or not best):
            return Checkpoint(trial, member.epochs)
        if not best:
            member.config = dict(self._scope.space.sample(random))
            return None
        donor = random.choice(best)
        member.config = dict(self._explore(members[donor], random))
        return Checkpoint(donor, members[donor].epochs)

    def _explore(self, donor: Member, random: Random) -> Config:
        space, gains = self._scope.space, self.state.gains
        if len(gains) < MIN_GAINS:
            return perturb_config(space, donor.trained, self._resample, random)
        running = [member.config for member in self.state.members if member.running]
        return suggest_pb2(space, gains, running, donor.epochs / self._scope.epochs, random)

    def _can_donate(self, donor: int, recipient: int) -> bool:
        """Return True if `recipient` may copy `donor`. A finished donor would leave no epochs to train."""
        member = self.state.members[donor]
        return donor != recipient and self._has_valid_score(member) and member.epochs < self._scope.epochs


def perturb_config(space: Space, config: Config, resample: float, random: Random) -> Config:
    """Resample each parameter with probability `resample`; otherwise scale it by 0.8 or 1.2, or move it by one option.

    Holds: the result is in the space. Numbers are clipped to their range. An integer moves by at least one, so that
    small values do not get stuck. A choice moves to a neighbor in declaration order and stops at the ends; newly active
    parameters are sampled.
    Source: Jaderberg et al. 2017, arXiv:1711.09846, with Ray Tune's constants. Ours: the handling of bounds and
        integers.
    """
    moved: dict[str, Json] = {}
    for parameter in space.active(config):
        if random.random() < resample:
            moved[parameter.name] = parameter.domain.at(random.random())
        else:
            moved[parameter.name] = _perturb_value(parameter.domain, config[parameter.name], random)
    return space.complete(moved, random)


def _perturb_value(domain: Domain, value: Json, random: Random) -> Json:
    if isinstance(domain, Choice):
        number = domain.index(value) + random.choice((-1, 1))
        return domain.options[min(max(number, 0), len(domain.options) - 1)].value
    assert isinstance(value, int | float)
    factor = random.choice(FACTORS)
    if isinstance(domain, Float):
        return min(max(value * factor, domain.low), domain.high)
    return _perturb_integer(domain, int(value), factor)


def _perturb_integer(domain: Int, value: int, factor: float) -> int:
    moved = round(value * factor)
    if moved == value:
        moved += 1 if factor > 1 else -1
    return min(max(moved, domain.low), domain.high)


class Gain(Struct):
    """Score improvement `per_epoch` under a configuration, starting at fraction `at` of the whole training."""

    config: dict[str, Json]
    at: float
    per_epoch: float


def suggest_pb2(
    space: Space, gains: Sequence[Gain], running: Sequence[Config], progress: float, random: Random
) -> Config:
    """Return the configuration with the highest upper confidence bound of a Gaussian process over time and settings.

    The uncertainty is computed as if the running configurations had finished, so that members do not try the same one.
    Needs at least `MIN_GAINS` gains.
    Source: Parker-Holder et al. 2020, arXiv:2002.02518 (PB2), with Ray Tune's constants and scikit-learn's Gaussian
        process. Ours: time is an ordinary input, and the best of `UCB_CANDIDATES` random points is taken.
    Cost: about 50 ms.
    """
    import numpy as np
    from sklearn.gaussian_process import GaussianProcessRegressor
    from sklearn.gaussian_process.kernels import RBF, ConstantKernel, WhiteKernel
    from threadpoolctl import threadpool_limits

    parameters, recent = space.parameters, gains[-MAX_GAINS:]
    inputs = np.array([[gain.at, *encode_config(parameters, gain.config)] for gain in recent])
    rates = np.array([gain.per_epoch for gain in recent])
    outputs = np.clip((rates - rates.mean()) / (rates.std() or 1.0), -CLIP_SIGMAS, CLIP_SIGMAS)
    points = [[random.random() for _ in range(count_dimensions(parameters))] for _ in range(UCB_CANDIDATES)]
    queries = np.array([[progress, *point] for point in points])
    busy = np.array([[progress, *encode_config(parameters, config)] for config in running]).reshape(-1, inputs.shape[1])
    kernel = ConstantKernel() * RBF([1.0] * inputs.shape[1], (0.05, 20.0)) + WhiteKernel(0.1, (1e-3, 2.0))
    with threadpool_limits(1), catch_warnings(action="ignore"):  # hide warnings about kernel parameters at their bounds
        process = GaussianProcessRegressor(kernel, random_state=0).fit(inputs, outputs)
        later = GaussianProcessRegressor(process.kernel_, optimizer=None)
        later.fit(np.vstack([inputs, busy]), np.zeros(len(inputs) + len(busy)))
        width = sqrt(0.2 + max(0.0, log(0.4 * len(inputs))))
        bound = process.predict(queries) + width * later.predict(queries, return_std=True)[1]
    return decode_point(parameters, points[int(bound.argmax())])
