"""Launching of a run's worker processes, and the pool that they connect to."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from ipaddress import ip_address
from math import inf
from typing import Protocol, TypeAlias

import structlog

from ripieno.cluster.launchers import (
    RESTARTS,
    ClusterError,
    Launcher,
    Member,
    get_node_host,
    has_other_hosts,
)
from ripieno.cluster.launchers.launcher_interface import GrantedLauncher
from ripieno.cluster.launchers.node_grant import get_grant_channel
from ripieno.cluster.launchers.remote_launcher import make_launcher
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.cluster.worker_connections import SessionCredentials
from ripieno.orchestrator.engine.core.engine_interfaces import Pool
from ripieno.orchestrator.engine.core.messages import AGGREGATOR, WORKER
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.storage.user_code_archive import pack_code
from ripieno.orchestrator.engine.worker_pools.federated_result_checks import Inspect
from ripieno.orchestrator.engine.worker_pools.latency_models import Pareto
from ripieno.orchestrator.engine.worker_pools.remote_pool import RemotePool
from ripieno.orchestrator.errors import NoPlace
from ripieno.orchestrator.runtime.user_code.working_directory import locate_working_directory
from ripieno.orchestrator.runtime.workers.aggregator_process import ENTRY as AGGREGATOR_ENTRY
from ripieno.orchestrator.runtime.workers.federated_server_settings import build_site_settings, describe_listen_error
from ripieno.orchestrator.runtime.workers.output_capture import get_output_environment
from ripieno.orchestrator.runtime.workers.ray_prestart import Prestart, build_worker_environment, select_fork_server
from ripieno.orchestrator.runtime.workers.remote_rank_launcher import ENTRY as FURTHER
from ripieno.orchestrator.runtime.workers.resource_reservations import (
    NODES_VARIABLE,
    assign_memory_accounts,
    count_worker_hosts,
    get_aggregator_resources,
    get_wait_limit_s,
    get_worker_resources,
)
from ripieno.orchestrator.runtime.workers.start_report import start_reporter
from ripieno.orchestrator.runtime.workers.worker_main_loop import ENTRY, WorkerSettings
from ripieno.orchestrator.runtime.workers.worker_process_setup import GPU, TaskSettings
from ripieno.orchestrator.runtime.workers.worker_scaling import MemberSelection, Scaling, request_workers
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.distributed_backend_options import count_ranks
from ripieno.orchestrator.spec.memory_overrides import get_memory_overrides

log = structlog.get_logger(__name__)

DescribeMembers: TypeAlias = Callable[[Started, Spec, SessionCredentials], Iterable[Member]]
"""A replacement for `describe_members`."""


class OpenPool(Protocol):
    """A callable that starts a run's workers. They exchange tensors with the engine through the folder `values`."""

    def __call__(self, started: Started, spec: Spec, values: SharedFolder) -> Pool: ...


def make_ray_pool_opener(
    prestart: Prestart,
    scaling: Scaling = request_workers,
    stopped: Callable[[], bool] = lambda: False,
    describe: DescribeMembers | None = None,
) -> OpenPool:
    """Return an `OpenPool` that runs workers as Ray actors, on a cluster or on a local Ray.

    `stopped` ends the wait for capacity. Capacity assigned by a controller is awaited without a timeout. Opening the
    pool raises NoPlace if the cluster is unreachable or stays full, or if a node cannot connect to the engine.
    """

    def open_pool(started: Started, spec: Spec, values: SharedFolder) -> Pool:
        def should_wait(waited_s: float) -> bool:
            return not stopped() and (waited_s < get_wait_limit_s(spec) or NODES_VARIABLE in os.environ)

        launcher = None
        try:
            prestart.wait()
            host = find_own_host(prestart.address)
            # On another host, a controller's fork server would first import torch and MLflow, which take seconds.
            is_remote_command = spec.command and host and prestart.address and has_other_hosts(prestart.address)
            existing = None if is_remote_command else prestart.fork_server
            fork_server = select_fork_server(existing, spec, started.hash_seed)
            folder = locate_working_directory(started) if spec.runs_command else started.folder
            code = pack_code(folder, started.paths) if host else {}
            options = prestart.address, fork_server, code, should_wait, spec.resources.placement
            launcher = make_launcher(*options, get_grant_channel(), spec.times.patience_s)
            return open_remote_pool(started, spec, values, launcher, host=host, scaling=scaling, describe=describe)
        except ClusterError as error:  # the run can still be resumed
            if isinstance(launcher, GrantedLauncher) and launcher.cut_off_nodes:
                start_reporter.report_failure(str(error).rstrip("."), launcher.cut_off_nodes)
            raise NoPlace(f"{error} Then continue with `ripieno resume {started.run}`.") from error

    return open_pool


def open_remote_pool(
    started: Started,
    spec: Spec,
    values: SharedFolder,
    launcher: Launcher,
    *,
    host: str = "",
    scaling: Scaling = request_workers,
    describe: DescribeMembers | None = None,
) -> RemotePool:
    """Open a pool and start the run's workers without waiting for them. See `RemotePool` for `host`.

    Raises:
        ClusterError: The workers cannot be launched.
        NoPlace: The server for sites cannot listen.
    """
    sites = build_site_settings(spec, started.run, started.paths)
    try:
        pool = RemotePool(
            started.run,
            values.path,
            heartbeat_s=spec.times.heartbeat_s,
            hard_deadline_s=spec.times.hard_deadline_s,
            host=host,
            sites=sites,
            inspect=_make_site_validator(spec, values),
            launcher=launcher,
            audit_every=spec.train.audit_every if spec.train else None,
        )
    except OSError as error:
        if sites is None:
            raise
        raise NoPlace(describe_listen_error(str(sites.address), error)) from error  # the run can still be resumed
    pool.memory.ends_run = not (spec.search or spec.compress or spec.command)
    if sites is not None:
        log.info("sites_awaited", address=pool.sites_at, sites=sorted(sites.names))
    try:
        output = get_output_environment(host)
        nccl = {name: value for name, value in os.environ.items() if name.startswith(("NCCL_", "TORCH_NCCL_"))}
        members = (
            replace(member, environment={**member.environment, **output}, engine=pool.endpoint.address, defaults=nccl)
            for member in assign_memory_accounts(spec, (describe or describe_members)(started, spec, pool.endpoint))
        )
        scaling(started, spec, MemberSelection(spec, pool, launcher, members).resize, pool)
    except BaseException:
        pool.close()
        raise
    return pool


def _make_site_validator(spec: Spec, values: SharedFolder) -> Inspect:
    if not spec.served:
        return lambda work, result: ""
    from ripieno.orchestrator.runtime.workers.federated_result_validation import make_result_validator  # imports torch

    return make_result_validator(values)


def find_own_host(address: str | None) -> str:
    """Return this machine's address as seen by the cluster, or "" if the cluster is local only. Raises NoCluster."""
    if address is None:
        return ""
    host, _, port = address.rpartition(":")
    if not host:  # "auto": a head on this machine
        return get_node_host(address)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((host, int(port)))  # selects the route without sending anything
        local_host: str = probe.getsockname()[0]
    if ip_address(local_host).is_loopback:
        local_host = get_node_host(address)
    return "" if ip_address(local_host).is_loopback else local_host  # loopback means that Ray has a single machine


def describe_members(started: Started, spec: Spec, endpoint: SessionCredentials) -> Iterator[Member]:
    """Describe the processes that run a task: any aggregator, then each worker."""
    if spec.has_aggregator:
        settings = WorkerSettings(endpoint, f"{AGGREGATOR}-0", role=AGGREGATOR)
        environment = build_worker_environment(spec, started.hash_seed)
        aggregator = Member(settings.name, AGGREGATOR_ENTRY, "", get_aggregator_resources(spec), environment)
        yield _add_task(started, spec, settings, replace(aggregator, is_aggregator=True))
    for settings, worker in list_workers(started, spec, endpoint):
        yield _add_task(started, spec, settings, worker)


def list_workers(started: Started, spec: Spec, endpoint: SessionCredentials) -> Iterator[tuple[WorkerSettings, Member]]:
    """Yield each worker's settings, and its `Member` without an argument."""
    first, max_workers = spec.section.initial_worker_count, 0 if spec.served else spec.section.max_worker_count
    needs = get_worker_resources(spec)
    slow = spec.inject.slow
    factors = {slow.worker: slow.factor} if slow is not None else {}
    late = spec.inject.delay
    delay = None if late is None else Pareto(late.pareto, late.mean_s)
    slots = spec.section.slots
    hosts = count_worker_hosts(spec)
    for number in range(max_workers):
        factor = factors.get(number, 1.0)
        settings = WorkerSettings(endpoint, f"{WORKER}-{number}", slow_factor=factor, delay=delay, slots=slots)
        environment = build_worker_environment(spec, started.hash_seed)
        yield settings, Member(settings.name, ENTRY, "", needs, environment, number < first, hosts)


def _add_task(started: Started, spec: Spec, settings: WorkerSettings, member: Member) -> Member:
    needs = member.needs
    device = GPU if needs.gpu else "cpu"
    overrides = get_memory_overrides(spec)
    training = TaskSettings(
        spec.worker_task,
        spec.seed,
        spec.threads,
        device,
        started.paths,
        started.folder,
        spec.evaluation_batch_size,
        count_ranks(spec.resources.per_worker),
        spec.determinism,
        spec.evaluation_precision,
        compute=overrides.apply(spec.compute),
        pass_sizes=dict(overrides.pass_sizes),
    )
    if 0 < needs.gpu < 1:
        training = replace(training, gpu_fraction=needs.gpu)
    settings = replace(settings, training=training, gang=spec.trainer is not None and settings.role == WORKER)
    # one trial may crash a worker without affecting the others
    restarts = inf if spec.section.independent else RESTARTS
    return replace(member, argument=settings.to_json(), peer_entry=FURTHER, restarts=restarts)
