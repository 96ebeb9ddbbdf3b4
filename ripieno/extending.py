"""The plug-in API. Names are imported lazily, so a quorum plug-in does not import torch.

Quorums, searchers and scheduling policies implement the protocols `Quorum`, `Searcher` and `Policy`. Aggregation rules
and codecs subclass `Rule` and `Codec`. Merge methods and model compression methods are functions decorated with
`@merge_method` and `@compression_method`.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from ripieno.orchestrator.core.engine_interfaces import Quorum
    from ripieno.orchestrator.core.event_and_action_types import Decision, Evidence
    from ripieno.orchestrator.quorum import Need
    from ripieno.orchestrator.scheduling import Gpus, Job, Policy, State
    from ripieno.orchestrator.searching.searcher_interface import Checkpoint, Scope, Searcher, Segment
    from ripieno.orchestrator.searching.searchers.random import RandomSearch
    from ripieno.trainers.aggregation import ClientRound, Cohort, Combined, Rule, Served, Update
    from ripieno.trainers.gradient_compression import Codec
    from ripieno.trainers.merging.method_interface import merge_method
    from ripieno.trainers.model_compression.method_interface import compression_method
    from ripieno.trainers.model_compression.model_calibration_wrapper import CompressibleModel
    from ripieno.trainers.weights.factorized_tensor import Factor, FactoredTensor

_MODULES = {
    "ripieno.orchestrator.core.engine_interfaces": ("Quorum",),
    "ripieno.orchestrator.core.event_and_action_types": ("Decision", "Evidence"),
    "ripieno.orchestrator.quorum": ("Need",),
    "ripieno.orchestrator.scheduling": ("Gpus", "Job", "Policy", "State"),
    "ripieno.orchestrator.searching.searcher_interface": ("Checkpoint", "Scope", "Searcher", "Segment"),
    "ripieno.orchestrator.searching.searchers.random": ("RandomSearch",),
    "ripieno.trainers.aggregation": ("ClientRound", "Cohort", "Combined", "Rule", "Served", "Update"),
    "ripieno.trainers.gradient_compression": ("Codec",),
    "ripieno.trainers.merging.method_interface": ("merge_method",),
    "ripieno.trainers.model_compression.model_calibration_wrapper": ("CompressibleModel",),
    "ripieno.trainers.model_compression.method_interface": ("compression_method",),
    "ripieno.trainers.weights.factorized_tensor": ("Factor", "FactoredTensor"),
}
__all__ = [
    "Checkpoint",
    "ClientRound",
    "Codec",
    "Cohort",
    "Combined",
    "CompressibleModel",
    "Decision",
    "Evidence",
    "Factor",
    "FactoredTensor",
    "Gpus",
    "Job",
    "Need",
    "Policy",
    "Quorum",
    "RandomSearch",
    "Rule",
    "Scope",
    "Searcher",
    "Segment",
    "Served",
    "State",
    "Update",
    "compression_method",
    "merge_method",
]


def __getattr__(name: str) -> Any:
    for home, names in _MODULES.items():
        if name in names:
            return getattr(import_module(home), name)
    raise AttributeError(f"module 'ripieno.extending' has no attribute {name!r}")


def __dir__() -> list[str]:
    return __all__
