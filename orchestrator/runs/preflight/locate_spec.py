"""The first step of a new run: its location is written into its spec, so that the checks see it too."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from ripieno.orchestrator.federate.flower.client_resources import add_client_workers
from ripieno.orchestrator.runs.location.choices import Location
from ripieno.orchestrator.runs.location.decision import choose_location
from ripieno.orchestrator.runs.location.entry_points import Call
from ripieno.orchestrator.runs.preflight.check_environment import move_job_state
from ripieno.orchestrator.runs.preflight.validate_spec import PipedSource, SpecInput, is_piped, read_source
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.field_validation import validate_fields
from ripieno.orchestrator.spec.yaml_loading import Source, apply_overrides


def locate_spec(call: Call, spec_input: SpecInput, overrides: Sequence[str] = ()) -> tuple[Source, Location]:
    """Return a spec's data with its overrides and the chosen `tracking` keys, and the location. Raises SpecInvalid."""
    source = apply_overrides(read_source(spec_input), overrides)
    spec, broken = validate_fields(source)
    is_usable = not broken and _can_resolve(Path(spec.state))  # if not, `check` reports why
    location = choose_location(call, move_job_state(spec) if is_usable else None)
    data = add_client_workers(source, on_cluster=location.cluster.value is not None).data
    places = dict(source.locations)
    if adopted := location.adopted:
        data = {**data, "tracking": _dump_tracking(spec) | adopted}
        places.update({("tracking", key): location.tracking[key].reason for key in adopted})
    kind = PipedSource if is_piped(spec_input) else Source
    return kind(data, places, source.problems), location


def _dump_tracking(spec: Spec) -> dict[str, object]:
    return spec.tracking.model_dump(mode="json", exclude_unset=True)


def _can_resolve(path: Path) -> bool:
    try:
        path.resolve()
    except OSError, ValueError, RuntimeError:
        return False
    return True
