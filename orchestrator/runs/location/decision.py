"""The one function that decides where a run executes and logs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ripieno.orchestrator.runs.location.choices import Location
from ripieno.orchestrator.runs.location.cluster_rules import choose_cluster, choose_controller, list_cluster_notices
from ripieno.orchestrator.runs.location.entry_points import RUN_SPEC, Call

if TYPE_CHECKING:
    from ripieno.orchestrator.spec import Spec


def choose_location(call: Call, spec: Spec | None = None) -> Location:
    """Choose a run's cluster, controller, MLflow server, registry, experiment and parent run. Prints nothing.

    Without a spec, only the cluster and the controller are chosen.
    """
    cluster = choose_cluster(call)
    controller = choose_controller(call, cluster.value)
    notices = [*list_cluster_notices(call, cluster, controller)]
    if spec is None or not spec.tracking.enabled:
        return Location(cluster, controller, {}, notices)
    from ripieno.orchestrator.runs.location.merge_sources import find_source_locations
    from ripieno.orchestrator.runs.location.tracking_notices import list_tracking_notices
    from ripieno.orchestrator.runs.location.tracking_rules import choose_tracking

    sources = find_source_locations(spec) if call.entry.kind in ("command", "script") else []
    tracking = choose_tracking(call, spec, sources)
    notices += list_tracking_notices(call, spec, sources, tracking)
    return Location(cluster, controller, tracking, notices)


def find_command_cluster() -> str | None:
    """Return the Ray address that `ripieno run` would use, or None for this machine."""
    return choose_location(Call(RUN_SPEC)).cluster.value
