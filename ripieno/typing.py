"""Other types that public signatures name, for your annotations. Each is imported on first use."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ripieno._shared.lazy_exports import import_export

if TYPE_CHECKING:
    from ripieno.orchestrator.engine.core.messages import Json
    from ripieno.orchestrator.engine.spaces.search_space import Config, Domain, Parameter
    from ripieno.orchestrator.runs.simulation.cluster_assumptions import Assumptions
    from ripieno.orchestrator.search.trials.trial_api import Metrics
    from ripieno.orchestrator.spec.validation_errors import Keys, Problem
    from ripieno.trainers.data.arrow.column_selection import Nulls
    from ripieno.trainers.tabular_files.path_resolution import Paths
    from ripieno.trainers.tasks.metrics import MetricValue
    from ripieno.trainers.tasks.previous_stage_outputs import Previous
    from ripieno.trainers.tensors.safetensors_encoding import Tensors

_EXPORTS = {
    "Json": "ripieno.orchestrator.engine.core.messages",
    "Metrics": "ripieno.orchestrator.search.trials.trial_api",
    "Config": "ripieno.orchestrator.engine.spaces.search_space",
    "Domain": "ripieno.orchestrator.engine.spaces.search_space",
    "Parameter": "ripieno.orchestrator.engine.spaces.search_space",
    "Assumptions": "ripieno.orchestrator.runs.simulation.cluster_assumptions",
    "Keys": "ripieno.orchestrator.spec.validation_errors",
    "Problem": "ripieno.orchestrator.spec.validation_errors",
    "Nulls": "ripieno.trainers.data.arrow.column_selection",
    "Paths": "ripieno.trainers.tabular_files.path_resolution",
    "MetricValue": "ripieno.trainers.tasks.metrics",
    "Previous": "ripieno.trainers.tasks.previous_stage_outputs",
    "Tensors": "ripieno.trainers.tensors.safetensors_encoding",
}

__all__ = [
    "Assumptions",
    "Config",
    "Domain",
    "Json",
    "Keys",
    "MetricValue",
    "Metrics",
    "Nulls",
    "Parameter",
    "Paths",
    "Previous",
    "Problem",
    "Tensors",
]


if not TYPE_CHECKING:

    def __getattr__(name: str) -> Any:
        return import_export(__name__, _EXPORTS, name)


def __dir__() -> list[str]:
    return __all__
