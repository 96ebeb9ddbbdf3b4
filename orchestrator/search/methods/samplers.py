"""Samplers for new trials: uniform, quasi-random and model-based."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from heapq import nsmallest
from itertools import islice
from random import Random
from typing import TYPE_CHECKING, Annotated, Literal, TypeAlias

from msgspec import Meta

from ripieno.orchestrator.engine.spaces.search_space import Config, Space
from ripieno.orchestrator.engine.spaces.space_discretization import Category, discretize
from ripieno.orchestrator.search.methods.autohas_policy import (
    INACTIVE,
    Cell,
    Policy,
    PolicySettings,
    Sample,
    is_decision_active,
)
from ripieno.orchestrator.search.methods.duplicate_trial_avoidance import Sampler, sample_uniform
from ripieno.orchestrator.search.methods.searcher_interface import Scope, TrialRecord
from ripieno.orchestrator.search.methods.unit_cube_encoding import MIDDLE, count_dimensions, decode_point, encode_config

Startup: TypeAlias = Annotated[
    int,
    Meta(
        ge=1,
        le=100_000,
        description="number of initial trials that are chosen at random, before the sampler starts to use earlier "
        "results",
    ),
]

Suggest: TypeAlias = Callable[[Space, Sequence[TrialRecord], int], Config]
"""Proposes a configuration from a history with at least one finished trial. All randomness comes from the seed."""

BEST = 25  # Optuna's TPE treats at most this many trials as good
RUNNING, RUNNING_FOR_GP = 256, 16
"""The newest running trials that a model sees."""

BINS = 5
"""Bins per range. The policy picks a bin, and the value is sampled uniformly within it."""

BATCH = 4
FLOOR = 0.3
"""Trials per policy update (BATCH), and the probability mass that is spread uniformly (FLOOR)."""


if TYPE_CHECKING:
    from optuna.samplers import BaseSampler

CANDIDATES = 24  # per TPE suggestion; Optuna's default

Propose: TypeAlias = Annotated[
    Literal["evenly", "sobol", "tpe", "gp", "autohas"],
    Meta(
        description="how new trials are chosen. `evenly` samples uniformly at random, `sobol` samples quasi-randomly, "
        "and the other samplers learn from earlier results"
    ),
]


class ModelBasedSampler:
    """A `Sampler` that samples uniformly until `startup` trials have finished, then from a model.

    The model sees the `newest` trials, the `BEST` best, and at most `running` running ones. With several objectives, it
    also sees at most `newest` trials of the Pareto front. The cost of a sample is therefore bounded.
    """

    is_slow = True  # `Proposals` calls it in the background

    def __init__(self, suggest: Suggest, startup: int, newest: int, running: int = RUNNING) -> None:
        self._suggest, self._startup, self._newest = suggest, startup, newest
        self._running = running

    def __call__(self, scope: Scope, trial: int, attempt: int, history: Sequence[TrialRecord]) -> Config:
        history = [*scope.known, *history]
        if sum(record.score is not None for record in history) < self._startup:
            return sample_uniform(scope, trial, attempt)
        seed = Random(f"{scope.seed} draw {trial}{f' {attempt}' if attempt else ''}").getrandbits(32)
        return self._suggest(scope.space, truncate_history(history, self._newest, self._running), seed)

    def select(self, history: Sequence[TrialRecord]) -> list[int]:
        """Return the indices of the trials that this sample or a later one may use."""
        return _select_trials(history, max(self._newest, self._startup), len(history))


def truncate_history(history: Sequence[TrialRecord], newest: int, running: int = RUNNING) -> Sequence[TrialRecord]:
    """Select the best, newest and running trials, in start order. With several objectives, add the Pareto front."""
    return [history[number] for number in _select_trials(history, newest, running)]


def _select_trials(history: Sequence[TrialRecord], newest: int, running: int) -> list[int]:
    ended = [number for number, record in enumerate(history) if record.score is not None]
    best = set(nsmallest(BEST, ended, key=lambda number: (-(history[number].score or 0.0), number)))
    scores = {number: (item.score or 0.0, *item.others) for number, item in enumerate(history) if item.others}
    front = _select_front(scores, newest) if scores else []
    unfinished = [number for number, record in enumerate(history) if record.score is None]
    return sorted({*best, *front, *ended[-newest:], *unfinished[-running:]})


def _select_front(scores: Mapping[int, tuple[float, ...]], most: int) -> list[int]:
    """Return the Pareto front. Of a longer one than `most`, return trials at even distances along each objective."""
    import numpy as np

    numbers = sorted(scores, key=scores.__getitem__, reverse=True)  # no trial dominates an earlier one
    columns = np.array([scores[number] for number in numbers]).T.copy()
    is_kept = np.ones(len(numbers), dtype=bool)
    for index in range(len(numbers)):
        if is_kept[index]:
            point, later = columns[:, index : index + 1], columns[:, index:]
            is_kept[index:] &= (later > point).any(axis=0) | (later == point).all(axis=0)
    front = np.flatnonzero(is_kept)
    if len(front) <= most:
        return [numbers[index] for index in front]
    spread = []
    for values in columns[:, front]:
        targets = np.linspace(values.min(), values.max(), max(2, most // len(columns)))
        spread += [numbers[front[np.abs(values - target).argmin()]] for target in targets]
    return spread


def make_tpe_sampler(startup: int, candidates: int = CANDIDATES) -> Sampler:
    """Create a tree-structured Parzen estimator (TPE) sampler.

    Unconditional parameters are sampled jointly, conditional ones independently. Running trials count as poor
    ("constant liar"), so that parallel workers do not try the same point.
    Source: Bergstra et al. 2011; optuna.samplers.TPESampler, with its defaults.
    Cost: at most 5 ms.
    """
    return ModelBasedSampler(partial(_suggest_tpe, candidates), startup, newest=275)


def make_gp_sampler(startup: int) -> Sampler:
    """Create a Gaussian process sampler that maximizes expected improvement, accounting for running trials.

    Source: Jones et al. 1998; optuna.samplers.GPSampler, with its defaults.
    Cost: about 0.1 s.
    """
    return ModelBasedSampler(_suggest_gp, startup, newest=75, running=RUNNING_FOR_GP)


def make_nsga2_sampler(population: int) -> Sampler:
    """Create an NSGA-II sampler: crossover of two of the best `population` trials, with occasional mutation.

    Trials are ranked by non-dominated sorting, then by crowding distance.
    Source: Deb et al. 2002; optuna.samplers.NSGAIISampler, with its defaults. Ours: parents are chosen from all trials
        before each sample, so no worker waits for a generation (steady-state NSGA-II, Nebro and Durillo 2009).
    """
    return ModelBasedSampler(partial(_suggest_nsga2, population), population, newest=275)


def make_policy_sampler(startup: int) -> Sampler:
    """Create a sampler that trains the AutoHAS policy on ordinary trials; see `sample_from_policy`.

    Cost: at most 10 ms.
    """
    return ModelBasedSampler(sample_from_policy, startup, newest=275)


def sample_sobol(scope: Scope, trial: int, attempt: int, history: Sequence[TrialRecord]) -> Config:
    """Return point `trial` of a scrambled Sobol' sequence with one dimension per parameter, conditional ones included.

    Holds: 2^k trials are spread equally over the halves, quarters, … and 2^-k parts of each range.
    Source: Sobol' 1967, Owen 1998; scipy.stats.qmc.Sobol.
    """
    if attempt:  # with few options, distinct points give the same configuration
        return sample_uniform(scope, trial, attempt)
    from scipy.stats.qmc import Sobol as Sequence_

    points = Sequence_(count_dimensions(scope.space.parameters), rng=scope.seed)
    if trial:  # fast_forward(0) raises
        points.fast_forward(trial)
    return decode_point(scope.space.parameters, points.random(1)[0].tolist())


def _suggest_tpe(candidates: int, space: Space, history: Sequence[TrialRecord], seed: int) -> Config:
    from optuna.samplers import TPESampler

    sampler = TPESampler(seed=seed, n_startup_trials=1, n_ei_candidates=candidates, constant_liar=True)
    return _ask_optuna(sampler, space, history)


def _suggest_gp(space: Space, history: Sequence[TrialRecord], seed: int) -> Config:
    """Sample on one thread: more threads are no faster, and much slower when workers use the same cores."""
    from optuna.samplers import GPSampler
    from threadpoolctl import threadpool_limits

    with threadpool_limits(1):
        return _ask_optuna(GPSampler(seed=seed, n_startup_trials=1, warn_independent_sampling=False), space, history)


def _suggest_nsga2(population: int, space: Space, history: Sequence[TrialRecord], seed: int) -> Config:
    from ripieno.orchestrator.search.methods.nsga2_sampler import SteadyStateNsga2

    return _ask_optuna(SteadyStateNsga2(population_size=population, seed=seed), space, history)


def _ask_optuna(sampler: BaseSampler, space: Space, history: Sequence[TrialRecord]) -> Config:
    """Ask an Optuna sampler. Optuna is imported lazily, because the import is slow."""
    from ripieno.orchestrator.search.methods.optuna_adapter import suggest_with_optuna

    return suggest_with_optuna(sampler, space, history)


SAMPLERS: Mapping[str, Callable[[int], Sampler]] = {
    "evenly": lambda startup: sample_uniform,
    "sobol": lambda startup: sample_sobol,
    "tpe": make_tpe_sampler,
    "gp": make_gp_sampler,
    "autohas": make_policy_sampler,
}
"""Sampler factories by name. Each takes the number of initial random trials."""


def sample_from_policy(space: Space, history: Sequence[TrialRecord], seed: int) -> Config:
    """Sample from a policy trained with one update per `BATCH` finished trials, in start order.

    A trial's reward is the fraction of trials that it beats, so only ranks matter, not the metric's scale or
    divergence.
    """
    decisions, random = discretize(space, BINS), Random(seed)
    policy = Policy(decisions, PolicySettings(floor=FLOOR))
    ended = [(record.config, record.score) for record in history if record.score is not None]
    ranks = {score: rank for rank, score in enumerate(sorted(score for _, score in ended))}
    rewards = ((discretize_config(space, decisions, config), ranks[score] / len(ended)) for config, score in ended)
    while batch := list(islice(rewards, BATCH)):
        policy.update([Sample(cell, reward, policy.log_probability(cell)) for cell, reward in batch])
    cell = policy.draw(random)
    choices = zip(decisions, cell, strict=True)
    point = [
        MIDDLE if part == INACTIVE else (part + random.random()) / len(decision.options) for decision, part in choices
    ]
    return decode_point(space.parameters, point)


def discretize_config(space: Space, decisions: Sequence[Category], config: Config) -> Cell:
    """Return the bin of each range and the option of each choice for a configuration."""
    cell: list[int] = []
    for decision, position in zip(decisions, encode_config(space.parameters, config), strict=True):
        parts = len(decision.options)
        cell.append(min(int(position * parts), parts - 1) if is_decision_active(decision, cell) else INACTIVE)
    return tuple(cell)
