"""The plug-in API. Names are imported lazily, so a quorum plug-in does not import torch.

Quorums, searchers and scheduling policies implement the protocols `Quorum`, `Searcher` and `Policy`. Aggregation rules
and codecs subclass `Rule` and `Codec`. Merge methods and model compression methods are functions decorated with
`@merge_method` and `@compression_method`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ripieno.lazy_exports import import_export

if TYPE_CHECKING:
    from ripieno.orchestrator.core.engine_interfaces import Quorum
    from ripieno.orchestrator.core.event_and_action_types import Arrivals, Decision, Evidence, Retry, RoundTrip
    from ripieno.orchestrator.quorum import Need
    from ripieno.orchestrator.scheduling import Gpus, Job, Policy, State
    from ripieno.orchestrator.searching.search_space import Space
    from ripieno.orchestrator.searching.searcher_interface import Checkpoint, Scope, Searcher, Segment, TrialRecord
    from ripieno.orchestrator.searching.searchers.random import RandomSearch
    from ripieno.trainers.aggregation.aggregation_rule_interface import (
        AggregationResult,
        ClientRound,
        Cohort,
        Combined,
        Control,
        ProxyData,
        Rule,
        Served,
        Update,
    )
    from ripieno.trainers.gradient_compression.codec_interface import Codec, Shapes
    from ripieno.trainers.merging.method_interface import merge_method
    from ripieno.trainers.model_compression.method_interface import (
        CompressionMethod,
        Phase,
        ShapeCheck,
        compression_method,
    )
    from ripieno.trainers.model_compression.model_calibration_wrapper import CompressibleModel
    from ripieno.trainers.training.federated_server_data import ProxyScore
    from ripieno.trainers.training.local_training_results import TrainingPlan
    from ripieno.trainers.weights.factorized_tensor import Factor, FactoredTensor

__all__ = [
    "AggregationResult",
    "Arrivals",
    "Checkpoint",
    "ClientRound",
    "Codec",
    "Cohort",
    "Combined",
    "CompressibleModel",
    "CompressionMethod",
    "Control",
    "Decision",
    "Evidence",
    "Factor",
    "FactoredTensor",
    "Gpus",
    "Job",
    "Need",
    "Phase",
    "Policy",
    "ProxyData",
    "ProxyScore",
    "Quorum",
    "RandomSearch",
    "Retry",
    "RoundTrip",
    "Rule",
    "Scope",
    "Searcher",
    "Segment",
    "Served",
    "ShapeCheck",
    "Shapes",
    "Space",
    "State",
    "TrainingPlan",
    "TrialRecord",
    "Update",
    "compression_method",
    "merge_method",
]


def __getattr__(name: str) -> Any:
    return import_export(globals(), name)


def __dir__() -> list[str]:
    return __all__
