"""Backup workers and balanced steps for a loop that uses Accelerate."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ripieno.lazy_exports import import_export

if TYPE_CHECKING:
    from ripieno.orchestrator.own_loop.accelerate_accelerator import BackupWorkersAccelerator
    from ripieno.orchestrator.own_loop.balancing.accelerate_batches import balance

_EXPORTS = {
    "BackupWorkersAccelerator": "ripieno.orchestrator.own_loop.accelerate_accelerator",
    "balance": "ripieno.orchestrator.own_loop.balancing.accelerate_batches",
}

__all__ = ["BackupWorkersAccelerator", "balance"]


def __getattr__(name: str) -> Any:
    return import_export(__name__, _EXPORTS, name)
