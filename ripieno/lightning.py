"""A task for PyTorch Lightning modules, and backup workers for its `Trainer`."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from ripieno.trainers.tasks.lightning import LightningTask

if TYPE_CHECKING:
    from ripieno.orchestrator.own_loop.lightning_strategy import BackupWorkersStrategy as BackupWorkersStrategy

__all__ = ["LightningTask"]


def __getattr__(name: str) -> Any:
    if name not in ("BackupWorkersStrategy",):  # imported on first use, because the library is optional
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module("ripieno.orchestrator.own_loop.lightning_strategy"), name)
