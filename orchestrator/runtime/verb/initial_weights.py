"""A run's initial weights, and the runs that they come from."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ripieno.orchestrator.engine.storage.run_lookup import find_run
from ripieno.orchestrator.spec import Spec

RUN = "run:"


def locate_start(spec: Spec, start: str | None) -> Mapping[str, Path]:
    """Return {"start": file} for the initial weights, or {} for a new model. Raises `SourceMissing`."""
    if start is None:
        return {}
    from ripieno.orchestrator.runtime.models.model_reference_resolution import find_model_file

    state = Path(spec.state)
    return {"start": find_model_file(start, state, spec.tracking_uri(state), spec.tracking.registry_uri)}


def resolve_start(spec: Spec) -> Spec:
    """Replace run names in `start` and `continues` by full run IDs. Raises `NoSuchRun`."""
    section: Any = spec.section
    state, named = Path(spec.state), {}
    if (start := section.start or "").startswith(RUN):
        named["start"] = RUN + find_run(state, start.removeprefix(RUN)).name
    if run := getattr(section, "continues", None):
        named["continues"] = find_run(state, run, "train").name
    return spec.model_copy(update={spec.verb: section.model_copy(update=named)})
