"""Exceptions of the public API. Import them from `ripieno.errors`; each is loaded on first use."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ripieno.lazy_exports import import_export

if TYPE_CHECKING:
    from ripieno.orchestrator.client.controller_client import TransferFailed
    from ripieno.orchestrator.client.credentials_file import AccessFileInvalid, ControllerUnreachable
    from ripieno.orchestrator.client.errors import NotSubmitted, Refused, TooManyRequests
    from ripieno.orchestrator.errors import (
        BadInput,
        JournalDamaged,
        JournalHeld,
        LoopError,
        NoPlace,
        NotGuarded,
        RipienoError,
        RunFailed,
    )
    from ripieno.orchestrator.models.model_reference_resolution import SourceMissing
    from ripieno.orchestrator.simulation.cluster_assumptions import CannotSimulate
    from ripieno.orchestrator.spec.validation_errors import SpecInvalid
    from ripieno.orchestrator.storage.run_lookup import NoSuchRun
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

__all__ = [
    "AccessFileInvalid",
    "BadInput",
    "CannotSimulate",
    "CompressionInvalid",
    "ControllerUnreachable",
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


def __getattr__(name: str) -> Any:
    return import_export(globals(), name)


def __dir__() -> list[str]:
    return __all__
