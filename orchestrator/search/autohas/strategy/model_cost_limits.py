"""Targets and limits for a model's parameters, FLOPs and latency in an AutoHAS search."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from heapq import nlargest

from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.search.autohas.strategy.autohas_policy_metrics import find_most_likely
from ripieno.orchestrator.search.methods.autohas_policy import Cell, Policy

MAX_REMEMBERED = 200  # feasible configurations kept, in addition to the number of finalists


@dataclass(frozen=True, slots=True)
class ModelCosts:
    """The wanted costs of the model.

    Attributes:
        targets: Positive costs, by name.
        weight: Reward penalty for missing a target by 100%.
        limit: The targets are upper limits: a cheaper model has no penalty, and no finalist exceeds them.
        min_share: With `limit`, this share of each target is a lower limit.
        near_share: With `limit`, this share of the tightest limit is a lower limit.
    """

    targets: Mapping[str, float] = field(default_factory=dict)
    weight: float = 0.0
    limit: bool = False
    min_share: float = 0.0
    near_share: float = 0.0

    def penalize(self, reward: float, metrics: Mapping[str, float]) -> float:
        """Return the reward less the penalty for the costs in `metrics`."""
        for name, target in self.targets.items():
            share = metrics[name] / target
            reward -= self.weight * (max(share - 1, self.min_share - share, 0.0) if self.limit else abs(share - 1))
        if self.near_share:
            reward -= self.weight * max(self.near_share - self.measure_usage(metrics), 0.0)
        return reward

    def remember(self, within: list[Cell], cell: Cell, metrics: Mapping[str, float], policy: Policy, top: int) -> None:
        """Add a scored configuration to `within` if it keeps the limits. The least probable ones are dropped."""
        if self.limit and cell not in within and not self.measure_distance(metrics):
            within.append(cell)
            if len(within) > 2 * (MAX_REMEMBERED + top):
                within[:] = nlargest(MAX_REMEMBERED + top, within, key=policy.log_probability)

    def measure_usage(self, metrics: Mapping[str, float]) -> float:
        """Return the share that a model uses of its tightest limit."""
        return max(metrics[name] / limit for name, limit in self.targets.items())

    def measure_distance(self, metrics: Mapping[str, float]) -> float:
        """Return the share of a limit by which a model is too large or too small; 0 if it is neither."""
        usage = self.measure_usage(metrics)
        lacking = max((self.min_share * limit - metrics[name]) / limit for name, limit in self.targets.items())
        return max(usage - 1, self.near_share - usage, lacking, 0.0)

    def list_finalists(self, within: list[Cell], policy: Policy, top: int) -> list[Cell]:
        """Return the `top` most probable configurations, with limits only among `within`. Raises RunFailed."""
        if not self.limit:
            return [candidate.cell for candidate in find_most_likely(policy, top)]
        if not within:
            raise RunFailed(self.explain_none_allowed())
        return nlargest(top, within, key=policy.log_probability)

    def explain_none_allowed(self, closest: Mapping[str, float] | None = None) -> str:
        """Return the reason why a search has no finalist. `closest` has the costs that a survey found, if any."""
        limits = _format_costs(self.targets)
        found = f" The closest has {_format_costs(closest)}." if closest else ""
        if self.min_share:
            return (
                f"none of the evaluated configurations has between {self.min_share:.0%} and 100% of {limits}.{found} "
                "Lower search.method.autohas.cost.min_share, or add models of that size to search.space"
            )
        penalty = "" if closest else ", or raise `weight` (the penalty for exceeding the limit)"
        return (
            f"none of the evaluated configurations is within the limit of {limits}.{found} In "
            f"search.method.autohas.cost, raise that limit{penalty}. You can also add smaller models to search.space"
        )


def _format_costs(costs: Mapping[str, float]) -> str:
    return " and ".join(f"{cost:,g} {name}" for name, cost in costs.items())
