"""The MLflow server and experiment of a run."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.storage.run_folder import RunFolder

if TYPE_CHECKING:
    from ripieno.orchestrator.spec import Spec  # takes 0.3 s to import, and the writer does not need it

EXPORT_CLUSTER_VARIABLE = "RIPIENO_EXPORT_CLUSTER"
"""The variable in which a writer process gets `Destination.cluster`."""

_cluster = ContextVar[str | None]("export_cluster", default=None)


@dataclass(frozen=True, slots=True)
class Destination:
    """The MLflow location of a run.

    Attributes:
        uri: The tracking URI.
        experiment: The experiment's name.
        parent: The folder of the parent run, such as a stage's chain. Its MLflow id may not exist yet, so the writer
            waits for it.
        registry: The model registry's URI. By default MLflow's rules choose it.
        cluster: The address of the Ray cluster whose workers may export the model.
    """

    uri: str
    experiment: str
    parent: Path | None = None
    registry: str | None = None
    cluster: str | None = None


@contextmanager
def export_on(cluster: str | None) -> Iterator[None]:
    """Give this cluster to the destinations of the block's runs. A run does not store it, since it may move."""
    token = _cluster.set(cluster)
    try:
        yield
    finally:
        _cluster.reset(token)


def get_destination(spec: Spec, files: RunFolder, started: Started) -> Destination:
    """Return a run's MLflow location. A stage is nested in its chain."""
    parent = files.state / started.parent if started.parent else None
    uri = spec.tracking_uri(files.state)
    return Destination(uri, spec.tracking.experiment, parent, spec.tracking.registry_uri, _cluster.get())
