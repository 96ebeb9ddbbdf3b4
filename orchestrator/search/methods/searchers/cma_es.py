"""`cma_es`: covariance matrix adaptation evolution strategy."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Annotated, Any

import numpy as np
from msgspec import Meta

from ripieno.orchestrator.engine.spaces.search_space import Config
from ripieno.orchestrator.search.methods.full_budget_searcher import FullBudgetSearcher
from ripieno.orchestrator.search.methods.searcher_interface import Scope, TrialRecord
from ripieno.orchestrator.search.methods.unit_cube_encoding import MIDDLE, count_dimensions, decode_point, encode_config

INITIAL_SIGMA = 1 / 6  # initial standard deviation, as a fraction of each range


class CmaEs(FullBudgetSearcher):
    """CMA-ES: samples from a normal distribution that adapts to the best trials.

    See `CmaSampler`.
    """

    def __init__(
        self,
        scope: Scope,
        population: Annotated[
            int | None,
            Meta(
                ge=4,
                le=10_000,
                description="number of trials in each generation. Default: between 4 and 15, depending on the size of "
                "the search space",
            ),
        ] = None,
    ) -> None:
        super().__init__(scope, CmaSampler(population))


class CmaSampler:
    """CMA-ES as a `Sampler`, with one dimension per parameter, conditional ones included.

    The distribution is a function of the history: it reflects all completed generations. Trials are assigned to
    generations in start order, whichever distribution they came from. An incomplete generation delays learning but
    never sampling. A distribution that has converged, or that a trial from elsewhere has made unstable, restarts at a
    random point with twice the population.
    Source: Hansen 2016, arXiv:1604.00772; Auger and Hansen 2005 (IPOP); cmaes.CMA.
    """

    def __init__(self, population: int | None) -> None:
        """Use an initial `population` of >= 4 trials per generation; None means 4 + ⌊3·ln dimensions⌋."""
        self._population = population
        self._distribution: Any = None
        self._trials_used = self._restarts = 0  # trials learned from; restarts so far

    def __call__(self, scope: Scope, trial: int, attempt: int, history: Sequence[TrialRecord]) -> Config:
        parameters = scope.space.parameters
        if self._distribution is None or len(history) < self._trials_used:
            self._trials_used = self._restarts = 0
            mean: Sequence[float] = [MIDDLE] * count_dimensions(parameters)
            if scope.is_extension and scope.known:
                mean = encode_config(parameters, max(scope.known, key=lambda record: record.score or 0.0).config)
            self._begin(mean, self._population)
        while (end := self._trials_used + self._distribution.population_size) <= len(history):
            generation = history[self._trials_used : end]
            if any(trial_record.score is None for trial_record in generation):
                break
            self._trials_used = end
            if self._update_or_stop(
                [(np.array(encode_config(parameters, record.config)), -(record.score or 0.0)) for record in generation]
            ):
                self._restarts += 1
                rng = Random(f"{scope.seed} restart {self._restarts}")
                point = [rng.random() for _ in range(count_dimensions(parameters))]
                self._begin(point, 2 * self._distribution.population_size)
        self._distribution.reseed_rng(Random(f"{scope.seed} draw {trial} {attempt}").getrandbits(32))
        return decode_point(parameters, self._distribution.ask().tolist())

    def _begin(self, mean: Sequence[float], population: int | None) -> None:
        from cmaes import CMA

        cube = np.tile([0.0, 1.0], (len(mean), 1))
        self._distribution = CMA(np.array(mean), INITIAL_SIGMA, cube, population_size=population)

    def _update_or_stop(self, solutions: Sequence[tuple[Any, float]]) -> bool:
        """Update the distribution with one generation. Return True if it must restart."""
        try:
            with np.errstate(over="raise", invalid="raise"):
                self._distribution.tell(solutions)
        except FloatingPointError:
            return True
        return bool(self._distribution.should_stop())
