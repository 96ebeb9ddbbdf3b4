"""Specs that Ripieno stored: in a journal, a run's folder or a controller's queue, by this or an earlier release."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ripieno._shared.behaviors import FIRST_BEHAVIOR
from ripieno._shared.run_format import FORMAT
from ripieno.orchestrator.engine.storage.withheld_values import load_spec
from ripieno.orchestrator.records.migrations.stored_specs import find_format
from ripieno.orchestrator.spec.search_section import EARLIER_DEFAULT_METHOD, Method
from ripieno.orchestrator.spec.top_level_schema import Spec


class NewerFormat(ValueError):
    """A stored spec has a format that only a newer release knows."""

    def __str__(self) -> str:
        return (
            f"the run was written by a newer Ripieno (format {self.args[0]}; this release supports up to "
            f"{FORMAT}). Upgrade Ripieno to open the run"
        )


def read_format(stored_spec: Mapping[str, Any]) -> int:
    """Return the format of a spec as it was stored, and thus of its run.

    Raises:
        NewerFormat: A newer release wrote it.
        ValueError: The number is damaged.
    """
    number = find_format(stored_spec)
    if type(number) is not int or number < 1:
        raise ValueError(f"the spec's format is {number!r}, but must be a positive integer")
    if number > FORMAT:
        raise NewerFormat(number)
    return number


def upgrade(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored spec as plain data, with the behavior version that earlier releases left unrecorded."""
    return {"behavior": FIRST_BEHAVIOR, **stored}


def parse_stored(stored: object) -> Spec:
    """Parse a spec that was stored as plain data.

    Raises:
        NewerFormat: A newer release wrote it.
        ValueError: It is damaged.
    """
    if not isinstance(stored, Mapping):
        raise ValueError("a spec must be a mapping")
    read_format(stored)
    return Spec.model_validate(upgrade(stored))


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
