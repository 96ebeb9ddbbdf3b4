"""The schedulable capacity of each node."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from msgspec import structs

from ripieno.cluster.launchers import ResourceRequest
from ripieno.orchestrator.controller.node_monitor import NodeMonitor
from ripieno.orchestrator.controller.node_table import NodeRecord
from ripieno.orchestrator.controller.placement_tracking import PlacementTracker, make_node, subtract_placements
from ripieno.orchestrator.controller.run_queue import Entry, Placement
from ripieno.orchestrator.controller.scheduling.cluster_model import UNITS, Node, Run, to_units
from ripieno.orchestrator.controller.scheduling.free_resources import FreeResources
from ripieno.orchestrator.runs.client.run_status import Status

RELEASING_RANK = 1
SUSPECT_RANK = 2
BLAMED_RANK = 3

EQUAL_SPEED = 0.9
"""Nodes above this fraction of the typical speed count as equally fast, so that noise moves no worker."""


def list_usable_nodes(
    monitor: NodeMonitor, tracker: PlacementTracker, entries: Sequence[Entry], now_s: float
) -> list[Node]:
    """Return the nodes that are not being drained, without what other Ray jobs hold. Those never displace a run."""
    records = {name: record for name, record in monitor.present.items() if record.status.state != "draining"}
    free = subtract_placements(FreeResources(make_node(name, row.seen.total) for name, row in records.items()), entries)
    running = {entry.run: entry.placement for entry in entries if entry.status is Status.RUNNING}
    settled = {run: held for run, held in running.items() if not (monitor.is_local or tracker.has_just_released(run))}
    releasing = {slot.node for placement in running.values() for slot in placement.releasing}
    releasing.update(
        slot.node for entry in entries if entry.status is Status.STOPPING for slot in entry.placement.slots
    )
    pool_sizes = Counter(left.node.gpu_pool for name, left in free.nodes.items() if records[name].health.is_in_service)
    nodes = []
    for name, record in records.items():
        left = free.nodes[name]
        is_blamed = bool(record.health.find_blame(now_s).reason)
        taken = record.seen.taken
        extra = _sum_extra_reservations(name, record, settled)
        extra = extra._replace(gpu=max(extra.gpu, len(record.health.occupied)))  # a run may keep those reserved
        if is_blamed and not monitor.is_local and pool_sizes[left.node.gpu_pool] == 1 and left.node.gpu > UNITS:
            # The last node cannot be cordoned. A spare GPU lets a run that gets the faulty one move.
            extra = extra._replace(gpu=max(1.0, extra.gpu))
        rank = max(
            BLAMED_RANK * is_blamed,
            SUSPECT_RANK * (record.status.state == "suspect"),
            RELEASING_RANK * (name in releasing),
        )
        speed = record.speed or 1.0
        nodes.append(
            structs.replace(
                left.node,
                cpu=left.node.cpu - _limit(taken.cpu + extra.cpu, left.cpu),
                gpu=left.node.gpu - _limit(taken.gpu + extra.gpu, left.gpu),
                memory=left.node.memory - _limit(taken.memory_gb + extra.memory_gb, left.memory),
                is_cordoned=not record.health.is_in_service,
                rank=rank,
                speed=round(speed, 1) if speed < EQUAL_SPEED else 1.0,
            )
        )
    return nodes


def subtract_local_cpus(node: Node, entries: Sequence[Entry], runs: Sequence[Run]) -> Node:
    """Take the CPUs of GPU runs off the controller's own machine, except those that other runs cannot give up."""
    started = (entry for entry in entries if entry.placement.slots)
    used = sum(to_units(entry.cpus + entry.cpus_each * entry.workers) for entry in started)
    kept = sum(run.shape.count_units(run.count_protected()) for run in runs if not run.shape.gpu)
    return structs.replace(node, cpu=min(node.cpu, max(node.cpu - used, kept)))


def _limit(amount: float, free_units: int) -> int:
    return min(to_units(amount), max(0, free_units))


def _sum_extra_reservations(name: str, record: NodeRecord, placements: Mapping[str, Placement]) -> ResourceRequest:
    """Return what runs have reserved on a node beyond their slots, such as a faulty GPU that they keep unused."""
    cpu = gpu = memory = 0
    for run, reserved in record.seen.held.items():
        if run not in placements or (shape := placements[run].shape) is None:
            continue
        slots = [slot for slot in placements[run].occupied if slot.node == name]
        aggregators = sum(slot.is_aggregator for slot in slots)
        bundles = len(slots) - aggregators
        cpu += max(0, to_units(reserved.cpu) - bundles * shape.cpu - aggregators * shape.aggregator_cpu)
        gpu += max(0, to_units(reserved.gpu) - bundles * shape.gpu)
        memory += max(0, to_units(reserved.memory_gb) - bundles * shape.memory)
    return ResourceRequest(cpu / UNITS, gpu / UNITS, {}, memory / UNITS)
