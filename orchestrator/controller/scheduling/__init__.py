"""Pure scheduling: `decide` places runs on nodes, and asks a policy how much each run gets.

To add a policy, add a file and a line in `POLICIES`. Its options are its fields, annotated with `Meta`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from ripieno._shared.plugins import Registry
from ripieno.orchestrator.controller.scheduling.backfill import Backfill
from ripieno.orchestrator.controller.scheduling.decision import decide
from ripieno.orchestrator.controller.scheduling.fair_share import apply_quotas, sort_by_precedence
from ripieno.orchestrator.controller.scheduling.fifo import Fifo
from ripieno.orchestrator.controller.scheduling.goodput_policy import Goodput
from ripieno.orchestrator.controller.scheduling.least_attained_service import Las
from ripieno.orchestrator.controller.scheduling.policy_interface import LONG_GPU_S, Gpus, Job, Policy, State

__all__ = [
    "LONG_GPU_S",
    "POLICIES",
    "Backfill",
    "Fifo",
    "Goodput",
    "Gpus",
    "Job",
    "Las",
    "Policy",
    "State",
    "apply_quotas",
    "decide",
    "sort_by_precedence",
]

POLICIES: Mapping[str, Callable[..., Policy]] = Registry(
    "policies", {"fifo": Fifo, "backfill": Backfill, "las": Las, "goodput": Goodput}
)
"""Policy factories by name."""
