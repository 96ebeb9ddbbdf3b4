"""The AutoHAS policy against random search on NAS-Bench-Macro, a table of 6,561 networks trained on CIFAR-10.

A query returns the test accuracy of one of a network's three trainings. Each method then names a network within the
FLOPs limit, which is scored by its mean accuracy. Random search queries only networks within the limit, while the
policy also pays for those above it.

Source: Su et al. 2021, arXiv:2103.11922; data/nas-bench-macro_cifar10.json of github.com/xiusu/NAS-Bench-Macro.
"""

from __future__ import annotations

from collections.abc import Mapping
from random import Random
from typing import Any

from ripieno.orchestrator.engine.spaces.space_discretization import Category
from ripieno.orchestrator.search.autohas.strategy.model_cost_limits import ModelCosts
from ripieno.orchestrator.search.autohas.strategy.supernet_search import compute_policy_rate, make_architecture_policy
from ripieno.orchestrator.search.methods.autohas_policy import PolicySettings, Sample
from ripieno.orchestrator.spec.autohas_options import Cost

LIMIT, LAYERS, CANDIDATES = 50e6, 8, 4
QUERIES = (100, 400)


def search_with_policy(table: Mapping[str, Any], queries: int, seed: int) -> float:
    """Return the accuracy of the best network that a supernet search's policy queried, with `cost.limit`."""
    random, updates = Random(seed), queries // CANDIDATES
    decisions = [Category(f"layer{number}", (0, 1, 2)) for number in range(LAYERS)]
    policy, seen = make_architecture_policy(decisions, PolicySettings(compute_policy_rate(updates))), []
    costs = ModelCosts({"flops": LIMIT}, Cost().weight, limit=True)
    for _ in range(updates):
        samples = []
        for cell in (policy.draw(random) for _ in range(CANDIDATES)):
            network = table["".join(map(str, cell))]
            seen.append((accuracy := random.choice(network["test_acc"]), network))
            reward = costs.penalize(accuracy / 100, network)
            samples.append(Sample(cell, reward, policy.log_probability(cell)))
        policy.update(samples)
    return _score_best(seen)


def search_randomly(table: Mapping[str, Any], queries: int, seed: int) -> float:
    """Return the accuracy of the best of `queries` distinct networks within the limit."""
    random = Random(seed)
    networks = random.sample([network for network in table.values() if network["flops"] <= LIMIT], queries)
    return _score_best([(random.choice(network["test_acc"]), network) for network in networks])


def _score_best(seen: list[tuple[float, Any]]) -> float:
    return float(max((one for one in seen if one[1]["flops"] <= LIMIT), key=lambda one: one[0])[1]["mean_acc"])
