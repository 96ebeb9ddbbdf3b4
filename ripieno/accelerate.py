"""Balanced steps for a loop that uses Accelerate."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ripieno.lazy_exports import import_export

if TYPE_CHECKING:
    from ripieno.orchestrator.balanced_loop.accelerate_batches import balance

_EXPORTS = {
    "balance": "ripieno.orchestrator.balanced_loop.accelerate_batches",
}

__all__ = ["balance"]


def __getattr__(name: str) -> Any:
    return import_export(__name__, _EXPORTS, name)
