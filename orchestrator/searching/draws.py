"""Where new trials are drawn from: the whole space evenly, or near what has been good."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated, Literal, TypeAlias

from msgspec import Meta

from orchestrator.searching.cube import config_at, dimensions
from orchestrator.searching.learnt import Learnt
from orchestrator.searching.proposals import Draw, evenly
from orchestrator.searching.rewarded import rewarded
from orchestrator.searching.searcher import Scope, Tried
from orchestrator.searching.space import Config, Space

if TYPE_CHECKING:
    from optuna.samplers import BaseSampler

CANDIDATES = 24  # of a draw by TPE, as Optuna has it

Propose: TypeAlias = Annotated[
    Literal["evenly", "sobol", "tpe", "gp", "autohas"],
    Meta(description="sampler for new trials: uniform (evenly), quasi-random (sobol) or model-based"),
]


def tpe(startup: int, candidates: int = CANDIDATES) -> Draw:
    """Where the good trials lie dense and the others do not.

    All parameters that every trial has are drawn together, those under choices by themselves. Trials that are
    running count as poor ("constant liar"), so that a pool does not try one place many times over.
    Source: Bergstra et al. 2011; optuna.samplers.TPESampler, with its defaults. Cost: 5 ms at most.
    """
    return Learnt(partial(_tpe, candidates), startup, newest=275)


def gp(startup: int) -> Draw:
    """Where a Gaussian process of the results expects the largest improvement, over what is running too.

    Source: Jones et al. 1998; optuna.samplers.GPSampler, with its defaults. Cost: some 0.1 s.
    """
    return Learnt(_gp, startup, newest=75)


def nsga2(population: int) -> Draw:
    """By crossing two of the best so many so far, and drawing a parameter anew now and then.

    The best are those that none dominates, then those that only these do, and so on; among equals those that lie apart.
    Source: Deb et al. 2002; optuna.samplers.NSGAIISampler, with its defaults. Ours: parents are chosen from all trials
        before each draw, not once a generation, so that nobody waits for one (steady-state NSGA-II, Nebro and Durillo
        2009).
    """
    return Learnt(partial(_nsga2, population), population, newest=275)


def policy(startup: int) -> Draw:
    """By AutoHAS's policy, which learns from these trials what it learns elsewhere from short tries; see `rewarded`.

    Cost: 10 ms at most.
    """
    return Learnt(rewarded, startup, newest=275)


def sobol(scope: Scope, trial: int, attempt: int, history: Sequence[Tried]) -> Config:
    """Point `trial` of a scrambled Sobol' sequence, with a dimension for every parameter of the space, those under
    choices among them.

    Holds: of 2^k trials each half of a range has as many, and each quarter, down to parts of 2^-k.
    Source: Sobol' 1967, Owen 1998; scipy.stats.qmc.Sobol.
    """
    if attempt:  # few choices: points that lie apart give one configuration
        return evenly(scope, trial, attempt)
    from scipy.stats.qmc import Sobol as Sequence_

    points = Sequence_(dimensions(scope.space.parameters), rng=scope.seed)
    if trial:  # it cannot pass over none
        points.fast_forward(trial)
    return config_at(scope.space.parameters, points.random(1)[0].tolist())


def _tpe(candidates: int, space: Space, history: Sequence[Tried], seed: int) -> Config:
    from optuna.samplers import TPESampler

    sampler = TPESampler(seed=seed, n_startup_trials=1, n_ei_candidates=candidates, constant_liar=True)
    return _suggested(sampler, space, history)


def _gp(space: Space, history: Sequence[Tried], seed: int) -> Config:
    """On one core: further ones, which the workers have, make it no quicker, and take many times as long to share."""
    from optuna.samplers import GPSampler
    from threadpoolctl import threadpool_limits

    with threadpool_limits(1):
        return _suggested(GPSampler(seed=seed, n_startup_trials=1, warn_independent_sampling=False), space, history)


def _nsga2(population: int, space: Space, history: Sequence[Tried], seed: int) -> Config:
    from orchestrator.searching.steady_state import SteadyState

    return _suggested(SteadyState(population_size=population, seed=seed), space, history)


def _suggested(sampler: BaseSampler, space: Space, history: Sequence[Tried]) -> Config:
    """Optuna is imported where it draws, so that nobody else pays for it."""
    from orchestrator.searching.sampler import suggested

    return suggested(sampler, space, history)


PROPOSE: Mapping[str, Callable[[int], Draw]] = {
    "evenly": lambda startup: evenly,
    "sobol": lambda startup: sobol,
    "tpe": tpe,
    "gp": gp,
    "autohas": policy,
}
"""By name: of how many trials that are drawn evenly first."""
