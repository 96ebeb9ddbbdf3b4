"""A task for Hugging Face transformers models, and backup workers for its `Trainer`."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from ripieno.trainers.tasks.huggingface import HuggingFaceTask

if TYPE_CHECKING:
    from ripieno.orchestrator.own_loop.transformers_trainer import Trainer as Trainer
    from ripieno.orchestrator.own_loop.transformers_trainer import TrainingArguments as TrainingArguments

__all__ = ["HuggingFaceTask"]


def __getattr__(name: str) -> Any:
    if name not in ("Trainer", "TrainingArguments"):  # imported on first use, because the library is optional
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module("ripieno.orchestrator.own_loop.transformers_trainer"), name)
