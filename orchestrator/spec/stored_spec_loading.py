"""Specs that Ripieno stored: in a journal, a run's folder or a controller's queue, by this or an earlier release."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ripieno._shared.behaviors import BEHAVIOR, FIRST_BEHAVIOR
from ripieno.orchestrator.engine.storage.withheld_values import load_spec
from ripieno.orchestrator.spec.field_validation import validate_fields
from ripieno.orchestrator.spec.search_section import EARLIER_DEFAULT_METHOD, Method
from ripieno.orchestrator.spec.top_level_schema import Spec
from ripieno.orchestrator.spec.validation_errors import SpecInvalid
from ripieno.orchestrator.spec.yaml_loading import read_file


class NewerBehavior(ValueError):
    """A stored spec has a behavior version that only a newer release knows."""

    def __str__(self) -> str:
        return (
            f"the run was written by a newer Ripieno (behavior version {self.args[0]}; this release supports up to "
            f"{BEHAVIOR}). Upgrade Ripieno to open the run"
        )


def upgrade(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored spec as plain data, with the behavior version that earlier releases left unrecorded."""
    return {"behavior": FIRST_BEHAVIOR, **stored}


def parse_stored(stored: object) -> Spec:
    """Parse a spec that was stored as plain data.

    Raises:
        NewerBehavior: A newer release wrote it.
        ValueError: It is damaged.
    """
    if not isinstance(stored, Mapping):
        raise ValueError("a spec must be a mapping")
    data = upgrade(stored)
    if isinstance(data["behavior"], int) and data["behavior"] > BEHAVIOR:
        raise NewerBehavior(data["behavior"])
    return Spec.model_validate(data)


def restore_search_defaults(spec: Spec) -> Spec:
    """Return a spec as earlier releases stored it, with their defaults of `search.method` and `cost.min_share`."""

    def restore(stage: Any) -> Any:
        if (search := stage.search) is None:
            return stage
        method: Any = search.method.model_dump() if "method" in search.model_fields_set else EARLIER_DEFAULT_METHOD
        match method:
            case {"autohas": {"cost": {"min_share": None} as cost}}:
                cost["min_share"] = 0.0
        return stage.model_copy(update={"search": search.model_copy(update={"method": Method.model_validate(method)})})

    restored: Spec = restore(spec)
    return restored.model_copy(update={"then": [*map(restore, spec.then)]}) if spec.then else restored


def read_stored(file: Path) -> Spec:
    """Read the `spec.json` of a run's folder.

    Raises:
        OSError: The file cannot be read.
        ValueError: See `parse_stored`.
    """
    return parse_stored(load_spec(file))


def load(file: Path) -> Spec:
    """Load a spec file, checking single values but nothing that it names outside.

    Raises:
        SpecInvalid: The file is damaged, or of another version.
    """
    spec, broken = validate_fields(read_file(file))
    if broken:
        raise SpecInvalid(broken)
    return spec
