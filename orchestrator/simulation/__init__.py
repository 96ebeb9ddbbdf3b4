"""Simulation of a `train` spec on virtual workers, once per quorum, to predict time and cost."""

from ripieno.orchestrator.simulation.assumptions import Assumptions, CannotSimulate
from ripieno.orchestrator.simulation.results import Simulated
from ripieno.orchestrator.simulation.simulate import simulate_quorums

__all__ = ["Assumptions", "CannotSimulate", "Simulated", "simulate_quorums"]
