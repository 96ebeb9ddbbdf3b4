"""Notes for the results of rules that carry a paper's name, but differ from that paper."""

from __future__ import annotations

from ripieno.orchestrator.spec import Federate
from ripieno.trainers.aggregation.learned_step import LearnedStep

METHOD_TAG = "ripieno.aggregation"


def describe_departure(federate: Federate) -> str:
    """Say how a federation's rule differs from what its name suggests, or return ""."""
    aggregation = federate.aggregation
    if aggregation.rule is LearnedStep:
        return "an extension of FedLAW (fedlaw_paper): it also learns server momentum, and trains on the proxy set"
    if aggregation.method == "fedlaw_checked":
        return "not the published FedLAW (fedlaw_paper): it checks each gain, and can train the model on the proxy set"
    if aggregation.name == "fedlaw":
        return "not the published FedLAW (fedlaw_paper): it limits γ, keeps its rate, and learns in evaluation mode"
    if aggregation.name == "fedawa":
        return "not the published FedAWA: it learns the clients' shares anew in each round"
    if aggregation.name in ("fedavg", "fedprox", "fednova") and _reweights_cohorts(federate):
        return "with sampled clients reweighted for an unbiased mean; `weighting: cohort` gives the published mean"
    if aggregation.is_flower_server:
        return "the project's ServerApp, whose initial weights, sampling, configs and aggregation replace the spec's"
    return ""


def _reweights_cohorts(federate: Federate) -> bool:
    is_default = federate.weighting is None
    return is_default and federate.follows_weights and federate.updates_per_round < federate.population
