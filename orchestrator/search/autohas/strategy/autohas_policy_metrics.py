"""The current state of a policy: its metrics and, by best-first search, its most probable configurations."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from heapq import heappop, heappush
from math import exp, inf, log, log10
from typing import NamedTuple, TypeGuard

from ripieno.orchestrator.engine.spaces.space_discretization import Category
from ripieno.orchestrator.search.methods.autohas_policy import INACTIVE, Cell, Policy, is_decision_active

MAX_EXPANSIONS = 100_000  # maximum number of partial configurations to expand


def compute_policy_metrics(policy: Policy) -> dict[str, float]:
    """Compute the policy's metrics.

    `confidence` is the probability of the most likely configuration. Each decision with several options adds
    entropy/NAME (in nats), most/NAME (its largest probability) and, if all options are positive numbers,
    mean_log10/NAME. A mean_log10 that drifts to an end of its range indicates that the horizon is too short.
    """
    metrics = {"confidence": find_most_likely(policy, 1)[0].probability}
    named = Counter(decision.name for decision in policy.decisions)
    for number, decision in enumerate(policy.decisions):
        if len(decision.options) == 1:
            continue
        probabilities = policy.probabilities(number)
        ambiguous = named[decision.name] > 1 and decision.parent is not None
        parent = policy.decisions[decision.parent] if ambiguous and decision.parent is not None else None
        name = decision.name if parent is None else f"{decision.name} under {parent.options[decision.parent_option]}"
        metrics[f"entropy/{name}"] = policy.entropy(number)
        metrics[f"most/{name}"] = max(probabilities)
        logarithms = [log10(value) for value in decision.options if _is_positive(value)]
        if len(logarithms) == len(probabilities):
            metrics[f"mean_log10/{name}"] = sum(p * log for p, log in zip(probabilities, logarithms, strict=True))
    return metrics


def _is_positive(value: object) -> TypeGuard[float]:
    return isinstance(value, int | float) and not isinstance(value, bool) and value > 0


class RankedCell(NamedTuple):
    """A configuration with its probability."""

    cell: Cell
    probability: float


class _Partial(NamedTuple):
    """A prefix of a cell. The most promising sorts first, and ties go to the longest prefix."""

    cost: float  # -log of the highest probability that any completion can have
    undecided: int
    cell: Cell
    spent: float  # -log of the probability so far


def find_most_likely(policy: Policy, count: int) -> list[RankedCell]:
    """Return up to `count` >= 1 configurations, most probable first.

    Ties are in option order. Configurations with probability 0 are omitted.
    Cost: O(count · decisions · options) without conditional decisions. With many of those, the search stops after
        `MAX_EXPANSIONS` partial configurations and returns what it has found.
    """
    return [candidate for candidate, _ in zip(_iterate_by_probability(policy), range(count), strict=False)]


def _iterate_by_probability(policy: Policy) -> Iterator[RankedCell]:
    decisions = policy.decisions
    costs = [_compute_costs(policy.probabilities(number)) for number in range(len(decisions))]
    remaining = _bound_remaining_costs(decisions, costs)
    queue = [_Partial(remaining[0], len(decisions), (), 0.0)]
    for _ in range(MAX_EXPANSIONS):
        if not queue:
            return
        partial = heappop(queue)
        if not partial.undecided:
            yield RankedCell(partial.cell, exp(-partial.spent))
            continue
        number = len(partial.cell)
        options = enumerate(costs[number]) if is_decision_active(decisions[number], partial.cell) else [(INACTIVE, 0.0)]
        for option, cost in options:
            if cost < inf:
                spent = partial.spent + cost
                # Rounded, so that ties do not depend on summation order.
                bound = round(spent + remaining[number + 1], 12)
                heappush(queue, _Partial(bound, partial.undecided - 1, (*partial.cell, option), spent))


def _compute_costs(probabilities: Sequence[float]) -> list[float]:
    return [-log(p) if p > 0 else inf for p in probabilities]


def _bound_remaining_costs(decisions: Sequence[Category], costs: Sequence[Sequence[float]]) -> list[float]:
    """Return, for each n, a lower bound on the cost of decisions n and later. Conditional ones count as 0."""
    remaining = [0.0]
    for decision, option_costs in zip(reversed(decisions), reversed(costs), strict=True):
        remaining.append(remaining[-1] + (min(option_costs) if decision.parent is None else 0.0))
    return remaining[::-1]
