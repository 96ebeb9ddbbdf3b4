"""Assembly of a controller from its options: capacity, engines, scheduler and service."""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, nullcontext
from functools import partial
from pathlib import Path
from typing import NamedTuple

from ripieno.cluster.launchers import RayJobs, get_dashboard_address, use_shared_ray
from ripieno.cluster.launchers.node_check import TRIAL_OF_CONFINEMENT, NodeCheck
from ripieno.cluster.launchers.ray_authentication import is_open_to_all
from ripieno.cluster.launchers.ray_demand import Demand
from ripieno.cluster.worker_connections import Address
from ripieno.orchestrator.controller.admission_control import AdmissionRules, resolve_tracking_uri
from ripieno.orchestrator.controller.autoscaling import Autoscaling
from ripieno.orchestrator.controller.cluster_capacity import (
    Capacity,
    check_ray_reachable,
    get_local_capacity,
    watch_cluster_capacity,
)
from ripieno.orchestrator.controller.confinement_obstacles import ClusterTrials, ConfinementObstacles
from ripieno.orchestrator.controller.engine_processes import (
    LocalEngines,
    RayJobEngines,
    make_clean_fork_server,
    name_owner,
    start_warm_fork_server,
)
from ripieno.orchestrator.controller.grpc_service import ServiceSettings
from ripieno.orchestrator.controller.heartbeats import Heartbeats
from ripieno.orchestrator.controller.main_loop import serve
from ripieno.orchestrator.controller.node_monitor import NodeSettings
from ripieno.orchestrator.controller.run_confinement import RunConfinement
from ripieno.orchestrator.controller.run_queue import Queue
from ripieno.orchestrator.controller.run_scheduling_pass import Controller
from ripieno.orchestrator.controller.scheduling import POLICIES
from ripieno.orchestrator.controller.scheduling.node_health import MAX_CORDONED
from ripieno.orchestrator.controller.usage_and_quotas import Limits
from ripieno.orchestrator.engine.journal.code_version import hash_sources
from ripieno.orchestrator.runs.client.credentials_file import FOLDER


class ControllerOptions(NamedTuple):
    """The options of `ripieno controller`. Without a `ray_address`, the controller uses this machine."""

    ray_address: str | None
    listen: str
    policy: str
    limits: Limits
    grows_to: Mapping[str, int]
    tasks: Sequence[str]
    tracking: str | None
    engines_on_ray: bool
    node_check: NodeCheck = NodeCheck()
    max_cordoned: float = MAX_CORDONED
    ray_jobs: Address | None = None


def detect_capacity(options: ControllerOptions, state: Path) -> Capacity:
    """Return the capacity of this machine or of the cluster. Raises NoPlace if the cluster is unreachable."""
    if options.ray_address is None:
        return get_local_capacity()
    return watch_cluster_capacity(options.ray_address, options.grows_to, name_owner(state / FOLDER))


def run_controller(queue: Queue, capacity: Capacity, options: ControllerOptions, log: Callable[[str], None]) -> None:
    """Lead the queue, or stand by, until interrupted. `log` and the errors are those of `serve`."""
    is_local, address = options.ray_address is None, options.ray_address or ""
    rules = AdmissionRules(
        capacity.total,
        options.limits,
        options.tasks,
        not is_local,
        capacity.grows_to,
        capacity.largest_node,
        capacity.memory_gb,
        capacity.node_memory_gb,
    )
    demand = Demand(address, name_owner(queue.folder))
    nodes = NodeSettings(
        capacity.states,
        capacity.memory_gb.get("CPU", 0.0),
        partial(options.node_check.start, options.ray_address),
        options.max_cordoned,
        options.node_check.timeout_s,
        capacity.lost,
    )
    # Another release's Ray, which its runs keep alive, could not import this one's actors.
    ray_file = queue.folder / f"ray-{hash_sources(('cluster/launchers/*.py',))[:8]}-{socket.gethostname()}"
    with (
        use_shared_ray(ray_file) if is_local else nullcontext(partial(check_ray_reachable, address)) as ray,
        nullcontext() if options.engines_on_ray else start_warm_fork_server() as fork_server,
        closing(make_clean_fork_server(queue.folder)) as clean_server,
    ):

        def make_controller(fenced: Queue, heartbeats: Heartbeats) -> Controller:
            confinement = RunConfinement(queue, options.tracking and resolve_tracking_uri(options.tracking))
            engines = (
                RayJobEngines(queue.folder, RayJobs(address), capacity.total, ray, confinement)
                if fork_server is None
                else LocalEngines(queue.folder, fork_server, capacity.total, ray, confinement, clean_server)
            )
            trials = ClusterTrials(partial(TRIAL_OF_CONFINEMENT.start, address), partial(is_open_to_all, address))
            warm_up = clean_server.warm_up if fork_server else None
            policy, autoscaling = (
                POLICIES[options.policy](),
                Autoscaling(capacity.grows_to, demand.update, capacity.nodes),
            )
            return Controller(
                fenced,
                engines,
                heartbeats,
                capacity.total,
                policy,
                options.limits,
                autoscaling,
                nodes,
                ConfinementObstacles(queue, None if is_local else trials, warm_up),
            )

        dashboard = "" if is_local else get_dashboard_address(address)
        settings = ServiceSettings(options.listen, rules, options.tracking, dashboard, is_local, options.ray_jobs)
        serve(queue, make_controller, settings, log)
