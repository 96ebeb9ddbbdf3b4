"""Metrics that describe the current state of a policy."""

from __future__ import annotations

from collections import Counter
from math import log10
from typing import TypeGuard

from ripieno.orchestrator.searching.autohas_policy import Policy
from ripieno.orchestrator.searching.policy_top_k import find_most_likely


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
