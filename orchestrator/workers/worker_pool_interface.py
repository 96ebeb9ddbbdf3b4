"""The interface through which a run starts its workers."""

from __future__ import annotations

from typing import Protocol

from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.core.engine_interfaces import Pool
from ripieno.orchestrator.journal.records import Started
from ripieno.orchestrator.spec import Spec


class OpenPool(Protocol):
    """A callable that starts a run's workers. They exchange tensors with the engine through the folder `values`."""

    def __call__(self, started: Started, spec: Spec, values: SharedFolder) -> Pool: ...
