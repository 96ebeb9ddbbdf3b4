"""Sampling of only those architectures whose cost is just below its limit.

A cost is known only once a worker has built the model, and a space may have millions. A survey therefore measures a
few architectures before the training, a regression predicts the others, and each further measurement refines it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from heapq import nsmallest
from random import Random
from typing import Any

import msgspec
from msgspec import Struct

from ripieno.orchestrator.engine.core.journaled_choices import POLICY, recall
from ripieno.orchestrator.engine.spaces.space_discretization import Category
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.search.autohas.strategy.cost_regression import CostRegression, fit_costs
from ripieno.orchestrator.search.autohas.strategy.model_cost_limits import ModelCosts
from ripieno.orchestrator.search.autohas.strategy.uniform_scaling import list_singly_scaled, list_uniformly_scaled
from ripieno.orchestrator.search.methods.autohas_policy import Cell, Policy

NEAR = 0.8  # the default share of a limit that an architecture must use
MAX_TOLERANCE = 0.1  # share of a limit by which an uncertain prediction may miss the range
MAX_DRAWS = 300  # from the policy, for one architecture
SURVEY_ROUNDS, SURVEY_DRAWS, SURVEY_SIZE = 4, 2000, 12
"""While no architecture is in the range, each further round measures the most promising of many random ones."""
MAX_MEASURED = 2000
WHOLE = "whole"  # see the operation "architecture_costs"
REFIT_GROWTH = 1.2  # of the number of measurements


class CostSurvey(Struct):
    """The state of `NearLimitSampler`.

    Attributes:
        measured: Costs by the architecture's key.
        pending: The architectures that a worker is measuring.
        near_share: See `ModelCosts`.
        whole: With pretrained weights, the measured architectures that slice no tensor.
        baseline: If the limits exclude any architecture, the one that a user would take without a search: the largest
            of `whole` within the limits, or else the largest uniformly scaled one.
    """

    measured: dict[str, dict[str, float]] = {}
    regressions: dict[str, CostRegression] = {}
    fitted: int = 0  # measurements in the regressions
    pending: list[Cell] = []
    rounds: int = 0
    done: bool = False
    near_share: float = 0.0
    is_pretrained: bool = False
    whole: list[Cell] = []
    baseline: Cell | None = None


class NearLimitSampler:
    """Operations on a `CostSurvey`. Without a `min_share` in `limits`, the survey chooses the lower bound."""

    def __init__(self, state: CostSurvey, decisions: Sequence[Category], limits: ModelCosts) -> None:
        self._state, self._decisions, self._limits = state, decisions, limits

    @property
    def costs(self) -> ModelCosts:
        """The limits with their lower bound."""
        return replace(self._limits, near_share=self._state.near_share)

    def get_measured(self, cell: Cell) -> Mapping[str, float]:
        """Return an architecture's costs, or nothing if they have not been measured."""
        return self._state.measured.get(_make_key(cell), {})

    def list_allowed(self) -> list[Cell]:
        """Return the measured architectures in the range."""
        return [cell for cell, costs in self._list_measured() if not self.costs.measure_distance(costs)]

    def draw(self, policy: Policy, random: Random) -> Cell:
        """Sample from the policy, restricted to the range. If that takes too long, repeat an allowed architecture."""
        costs = self.costs
        tolerance = min(MAX_TOLERANCE, max(regression.error for regression in self._state.regressions.values()))
        for _ in range(MAX_DRAWS):
            measured = self.get_measured(cell := policy.draw(random))
            if costs.measure_distance(measured or self._predict(cell)) <= (0 if measured else tolerance):
                return cell
        return random.choice(self.list_allowed())

    def record(self, cell: Cell, metrics: Mapping[str, float]) -> None:
        """Keep an architecture's first measurement, so that a noisy latency cannot move it out of the range."""
        state = self._state
        if len(state.measured) < MAX_MEASURED and metrics.keys() >= self._limits.targets.keys():
            state.measured.setdefault(_make_key(cell), {name: metrics[name] for name in self._limits.targets})
        if state.done and len(state.measured) >= REFIT_GROWTH * state.fitted:
            self._fit()

    # -- the survey ---------------------------------------------------------------------------------------------------

    def begin_round(self, seed: int) -> list[Cell]:
        """Return the architectures to measure next."""
        state = self._state
        if not state.rounds and not self._limits.min_share:
            state.near_share = NEAR
        state.pending = [tuple(cell) for cell in recall(POLICY, lambda: self._choose_surveyed(seed))]
        state.rounds += 1
        return state.pending

    def end_round(self, costs: Sequence[Mapping[str, float]]) -> None:
        """Take the costs of the pending architectures. Raises RunFailed if the last round ends with none allowed."""
        state = self._state
        for cell, measured in zip(state.pending, costs, strict=True):
            self.record(cell, measured)
            state.is_pretrained |= WHOLE in measured
            if measured.get(WHOLE):
                state.whole.append(cell)
        state.pending = []
        self._fit()
        if self._measures_singly_scaled or (not self.list_allowed() and state.rounds < SURVEY_ROUNDS and costs):
            return
        state.done = True
        usage = {cell: self._limits.measure_usage(measured) for cell, measured in self._list_measured()}
        is_binding = max(usage.values()) > 1
        if not self.list_allowed() and state.near_share:
            largest = max((share for share in usage.values() if share <= 1), default=0.0)
            state.near_share = NEAR * largest if is_binding else 0.0
        if not self.list_allowed():
            closest = min((measured for _, measured in self._list_measured()), key=self.costs.measure_distance)
            raise RunFailed(self._limits.explain_none_allowed(closest))
        if is_binding:
            whole, scaled = (
                max((cell for cell in cells if usage[cell] <= 1), key=usage.__getitem__, default=None)
                for cells in (state.whole, list_uniformly_scaled(self._decisions))
            )
            state.baseline = whole or scaled
            if whole:  # slicing damages pretrained weights, so a smaller model may well be better
                state.near_share = min(state.near_share, usage[whole])

    @property
    def _measures_singly_scaled(self) -> bool:
        return self._state.is_pretrained and self._state.rounds == 1

    def _choose_surveyed(self, seed: int) -> list[list[int]]:
        random, policy = Random(f"{seed} survey {self._state.rounds}"), Policy(self._decisions)
        if not self._state.rounds:
            unknowns = 1 + sum(len(decision.options) - 1 for decision in self._decisions)
            drawn = (policy.draw(random) for _ in range(unknowns))
            return [list(cell) for cell in dict.fromkeys([*list_uniformly_scaled(self._decisions), *drawn])]
        if self._measures_singly_scaled:
            return [list(cell) for cell in dict.fromkeys(list_singly_scaled(self._decisions))]
        costs = self.costs
        new = {cell: None for _ in range(SURVEY_DRAWS) if not self.get_measured(cell := policy.draw(random))}
        return [list(cell) for cell in nsmallest(SURVEY_SIZE, new, lambda c: costs.measure_distance(self._predict(c)))]

    # -- the regression -----------------------------------------------------------------------------------------------

    def _list_measured(self) -> list[tuple[Cell, dict[str, float]]]:
        return [(tuple(map(int, key.split())), costs) for key, costs in sorted(self._state.measured.items())]

    def _predict(self, cell: Cell) -> dict[str, float]:
        regressions = self._state.regressions
        return {name: limit * regressions[name].predict(cell) for name, limit in self._limits.targets.items()}

    def _fit(self) -> None:
        sizes, measured = [len(decision.options) for decision in self._decisions], self._list_measured()

        def fit() -> Any:
            cells = [cell for cell, _ in measured]
            return {
                name: msgspec.to_builtins(fit_costs(sizes, cells, [costs[name] / limit for _, costs in measured]))
                for name, limit in self._limits.targets.items()
            }

        self._state.regressions = msgspec.convert(recall(POLICY, fit), dict[str, CostRegression])
        self._state.fitted = len(measured)


def _make_key(cell: Cell) -> str:
    return " ".join(map(str, cell))
