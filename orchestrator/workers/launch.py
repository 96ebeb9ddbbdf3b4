"""The processes of a run: how many, what each is told, what it reserves; and the pool that they dial in to."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from ipaddress import ip_address
from math import inf
from pathlib import Path
from typing import Protocol, TypeAlias
from zipfile import ZIP_STORED

import structlog

from cluster.launchers import READY_S, RESTARTS, ClusterError, Launcher, Member, Needs, RayLauncher, known_as
from cluster.sessions import Door
from cluster.shared_memory import SharedFolder
from orchestrator.core.protocols import Pool
from orchestrator.core.records import AGGREGATOR, WORKER
from orchestrator.errors import NoPlace
from orchestrator.journal.records import Started
from orchestrator.pools.latency import Pareto
from orchestrator.pools.remote import RemotePool
from orchestrator.spec import Spec
from orchestrator.spec.trainer import ranks_of
from orchestrator.storage.package import FolderTooLarge, packed
from orchestrator.workers.further import ENTRY as FURTHER
from orchestrator.workers.head_start import HeadStart, environment_for, suited
from orchestrator.workers.inspection import inspector
from orchestrator.workers.needs import NODES, aggregator_needs, hosts_of, worker_needs
from orchestrator.workers.open_pool import OpenPool
from orchestrator.workers.serving import refused, sites_of
from orchestrator.workers.training import Training
from orchestrator.workers.worker import ENTRY, WorkerSettings

log = structlog.get_logger(__name__)

Resize: TypeAlias = Callable[[int], None]
"""Has so many of a run's workers started or ended that there are so many."""


class Scaling(Protocol):
    """Says how many workers a run has: at once, and again, from one thread, whenever that changes."""

    def __call__(self, started: Started, spec: Spec, resize: Resize) -> None: ...


def all_at_once(started: Started, spec: Spec, resize: Resize) -> None:
    """As many as the run may have; who finds no room yet waits for it."""
    resize(spec.section.most_workers)


def on_ray(ahead: HeadStart, scaling: Scaling = all_at_once, stopped: Callable[[], bool] = lambda: False) -> OpenPool:
    """Workers as actors on the Ray cluster that is being connected to, or on a Ray of our own.

    stopped: whether room for them is not looked for any more. Where a controller has found some, it is waited for until
    it is free.
    What it opens raises NoPlace: the cluster cannot be reached, or has no room at present.
    """

    def waits(waited_s: float) -> bool:
        return not stopped() and (waited_s < READY_S or NODES in os.environ)

    def open_pool(started: Started, spec: Spec, values: SharedFolder) -> Pool:
        try:
            ahead.wait()
            zygote, host = suited(ahead.zygote, spec, started.hash_seed), own_host(ahead.address)
            code = _code(started) if host else {}
            launcher = RayLauncher(ahead.address, zygote, code, waits, spec.resources.placement)
            return open_pool_of(started, spec, values, launcher, host=host, scaling=scaling)
        except ClusterError as error:  # not the end of the run: it can be resumed
            raise NoPlace(f"{error} Then go on by `ripieno resume {started.run}`.") from error

    return open_pool


def open_pool_of(
    started: Started,
    spec: Spec,
    values: SharedFolder,
    launcher: Launcher,
    *,
    host: str = "",
    scaling: Scaling = all_at_once,
) -> RemotePool:
    """Starts the run's workers; they are there when they have Joined. host: see RemotePool.

    Raises ClusterError; NoPlace: sites cannot dial in.
    """
    sites = sites_of(spec, started.run)
    try:
        pool = RemotePool(
            started.run,
            values.path,
            heartbeat_s=spec.times.heartbeat_s,
            hard_deadline_s=spec.times.hard_deadline_s,
            host=host,
            sites=sites,
            inspect=inspector(values),
            launcher=launcher,
        )
    except OSError as error:
        if sites is None:
            raise
        raise NoPlace(refused(str(sites.address), error)) from error  # not the end of the run: it can be resumed
    if sites is not None:
        log.info("sites_awaited", address=pool.sites_at, sites=sorted(sites.names))
    try:
        aggregator, *others = members(started, spec, pool.door)
        scaling(started, spec, lambda workers: pool.want([aggregator, *others[:workers]]))
    except BaseException:
        pool.close()
        raise
    return pool


def _code(started: Started) -> Mapping[str, bytes | str]:
    """The folders that the run's modules come from, for nodes that do not see them; none lies in another."""
    folders = sorted({folder for folder in (started.folder, *started.paths) if Path(folder).is_dir()})
    apart = [
        folder
        for folder in folders
        if not any(Path(folder).is_relative_to(other) for other in folders if other != folder)
    ]
    found: dict[str, bytes | str] = {}
    for folder in apart:
        try:
            found[folder] = packed(Path(folder), ZIP_STORED)  # each run on a cluster does it
        except (FolderTooLarge, OSError) as error:
            found[folder] = str(error)
    return found


def own_host(address: str | None) -> str:
    """This machine's address as the cluster's head sees it, or has it where that is on this machine; "" where nobody
    else is to dial in. Raises NoCluster."""
    if address is None:
        return ""
    host, _, port = address.rpartition(":")
    if not host:  # "auto": a head on this machine
        return known_as(address)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((host, int(port)))  # sends nothing, but chooses the way there
        own: str = probe.getsockname()[0]
    if ip_address(own).is_loopback:
        own = known_as(address)
    return "" if ip_address(own).is_loopback else own  # a Ray of this machine alone


def members(started: Started, spec: Spec, door: Door) -> Sequence[Member]:
    """The aggregator's process, and one a worker."""
    first, most = spec.section.first_workers, 0 if spec.served else spec.section.most_workers
    needs = worker_needs(spec)
    slow = spec.inject.slow
    factors = {slow.worker: slow.factor} if slow is not None else {}
    late = spec.inject.delay
    delay = None if late is None else Pareto(late.pareto, late.mean_s)
    slots = spec.section.slots
    return [
        _member(started, spec, WorkerSettings(door, f"{AGGREGATOR}-0", role=AGGREGATOR), aggregator_needs(spec)),
        *(
            _member(
                started,
                spec,
                WorkerSettings(
                    door, f"{WORKER}-{number}", slow_factor=factors.get(number, 1.0), delay=delay, slots=slots
                ),
                needs,
                needed=number < first,
                hosts=hosts_of(spec),
            )
            for number in range(most)
        ),
    ]


def _member(
    started: Started, spec: Spec, settings: WorkerSettings, needs: Needs, *, needed: bool = True, hosts: int = 1
) -> Member:
    device = "cuda" if needs.gpu else "cpu"
    training = Training(
        spec.task,
        spec.seed,
        spec.threads,
        device,
        started.paths,
        started.folder,
        spec.evaluation_batch_size,
        ranks_of(spec.resources.per_worker),
        spec.deterministic,
        spec.evaluation_precision,
    )
    settings = replace(settings, training=training, gang=spec.trainer is not None and settings.role == WORKER)
    environment = environment_for(spec, started.hash_seed)
    restarts = inf if spec.section.independent else RESTARTS  # a work may have ended it, and others will not
    return Member(settings.name, ENTRY, settings.to_json(), needs, environment, needed, hosts, FURTHER, restarts)
