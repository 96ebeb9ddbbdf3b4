"""Exceptions of the public API. Import them from `ripieno.errors`; each is loaded on first use."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ripieno._shared.lazy_exports import import_export

if TYPE_CHECKING:
    from ripieno.orchestrator.engine.storage.run_lookup import NoSuchRun
    from ripieno.orchestrator.errors import (
        BadInput,
        DataChanged,
        JournalDamaged,
        JournalHeld,
        LoopError,
        NoPlace,
        NotGuarded,
        OrderRefused,
        RipienoError,
        RunFailed,
    )
    from ripieno.orchestrator.runs.client.controller_client import TransferFailed
    from ripieno.orchestrator.runs.client.credentials_file import AccessFileInvalid, ControllerUnreachable
    from ripieno.orchestrator.runs.client.errors import NotSubmitted, Refused, TooManyRequests
    from ripieno.orchestrator.runs.simulation.cluster_assumptions import CannotSimulate
    from ripieno.orchestrator.runtime.models.model_reference_resolution import SourceMissing
    from ripieno.orchestrator.spec.validation_errors import SpecInvalid
    from ripieno.trainers.errors import DataInvalid, LabelsMissing, ModelUnsupported, TrainersError, WeightsMismatch
    from ripieno.trainers.merging.errors import (
        DiskTooSmall,
        MergeError,
        MethodNeeds,
        MethodUnknown,
        OptionInvalid,
        ResultNonFinite,
        SourceInvalid,
        SourceNonFinite,
        SourcesDiffer,
    )
    from ripieno.trainers.model_compression.method_interface import CompressionInvalid

_EXPORTS = {
    "TransferFailed": "ripieno.orchestrator.runs.client.controller_client",
    "AccessFileInvalid": "ripieno.orchestrator.runs.client.credentials_file",
    "ControllerUnreachable": "ripieno.orchestrator.runs.client.credentials_file",
    "NotSubmitted": "ripieno.orchestrator.runs.client.errors",
    "Refused": "ripieno.orchestrator.runs.client.errors",
    "TooManyRequests": "ripieno.orchestrator.runs.client.errors",
    "BadInput": "ripieno.orchestrator.errors",
    "DataChanged": "ripieno.orchestrator.errors",
    "JournalDamaged": "ripieno.orchestrator.errors",
    "JournalHeld": "ripieno.orchestrator.errors",
    "LoopError": "ripieno.orchestrator.errors",
    "NoPlace": "ripieno.orchestrator.errors",
    "NotGuarded": "ripieno.orchestrator.errors",
    "RipienoError": "ripieno.orchestrator.errors",
    "RunFailed": "ripieno.orchestrator.errors",
    "SourceMissing": "ripieno.orchestrator.runtime.models.model_reference_resolution",
    "CannotSimulate": "ripieno.orchestrator.runs.simulation.cluster_assumptions",
    "OrderRefused": "ripieno.orchestrator.errors",
    "SpecInvalid": "ripieno.orchestrator.spec.validation_errors",
    "NoSuchRun": "ripieno.orchestrator.engine.storage.run_lookup",
    "DataInvalid": "ripieno.trainers.errors",
    "LabelsMissing": "ripieno.trainers.errors",
    "ModelUnsupported": "ripieno.trainers.errors",
    "TrainersError": "ripieno.trainers.errors",
    "WeightsMismatch": "ripieno.trainers.errors",
    "DiskTooSmall": "ripieno.trainers.merging.errors",
    "MergeError": "ripieno.trainers.merging.errors",
    "MethodNeeds": "ripieno.trainers.merging.errors",
    "MethodUnknown": "ripieno.trainers.merging.errors",
    "OptionInvalid": "ripieno.trainers.merging.errors",
    "ResultNonFinite": "ripieno.trainers.merging.errors",
    "SourceInvalid": "ripieno.trainers.merging.errors",
    "SourceNonFinite": "ripieno.trainers.merging.errors",
    "SourcesDiffer": "ripieno.trainers.merging.errors",
    "CompressionInvalid": "ripieno.trainers.model_compression.method_interface",
}

__all__ = [
    "AccessFileInvalid",
    "BadInput",
    "CannotSimulate",
    "CompressionInvalid",
    "ControllerUnreachable",
    "DataChanged",
    "DataInvalid",
    "DiskTooSmall",
    "JournalDamaged",
    "JournalHeld",
    "LabelsMissing",
    "LoopError",
    "MergeError",
    "MethodNeeds",
    "MethodUnknown",
    "ModelUnsupported",
    "NoPlace",
    "NoSuchRun",
    "NotGuarded",
    "NotSubmitted",
    "OptionInvalid",
    "OrderRefused",
    "Refused",
    "ResultNonFinite",
    "RipienoError",
    "RunFailed",
    "SourceInvalid",
    "SourceMissing",
    "SourceNonFinite",
    "SourcesDiffer",
    "SpecInvalid",
    "TooManyRequests",
    "TrainersError",
    "TransferFailed",
    "WeightsMismatch",
]


if not TYPE_CHECKING:

    def __getattr__(name: str) -> Any:
        return import_export(__name__, _EXPORTS, name)


def __dir__() -> list[str]:
    return __all__
