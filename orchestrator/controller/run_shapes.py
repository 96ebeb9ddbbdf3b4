"""The bundles that a queued run needs on nodes."""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from functools import lru_cache
from math import ceil

from ripieno.orchestrator.controller.node_pools import get_resource_kind
from ripieno.orchestrator.controller.run_queue import Entry
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.scheduling.cluster_model import UNITS, Shape, to_units
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.multi_stage_specs import extract_stage
from ripieno.orchestrator.spec.stored_spec_loading import parse_stored
from ripieno.orchestrator.workers.resource_reservations import (
    AGGREGATOR_NEEDS,
    count_worker_hosts,
    get_worker_resources,
)


def list_stages(entry: Entry) -> Sequence[Spec]:
    """Return the specs of a run's stages, or none if its spec cannot be read."""
    return _parse_stages(json.dumps(entry.spec))


@lru_cache(maxsize=512)
def _parse_stages(stored: str) -> Sequence[Spec]:
    try:
        spec = parse_stored(json.loads(stored))
        stages = [spec, *(extract_stage(spec, number) for number in range(1, len(spec.then) + 1))]
    except (ValueError, BadInput):
        return ()
    return stages if all(len(stage.given) == 1 for stage in stages) else ()


def count_fewest_workers(entry: Entry) -> int:
    """Return the number of workers with which a run goes on after it has lost nodes."""
    stages = () if _is_one_unit(entry) else list_stages(entry)
    return min(entry.least, stages[0].section.min_worker_count) if stages else entry.least


def make_local_shape(entry: Entry) -> Shape:
    """Return a run's shape on the controller's own machine, where a run with GPUs does not wait for CPUs."""
    size = to_units(entry.each or entry.base)
    memory = to_units(entry.memory_each)
    if get_resource_kind(entry.kind) == "GPU":
        return Shape(0, _round_gpus(size), memory)
    return Shape(max(1, size), 0, memory, aggregator_cpu=to_units(entry.base) if entry.each else 0)


def make_shape(entry: Entry, node_sizes: Collection[Shape]) -> Shape:
    """Return a run's shape on a cluster whose nodes have these resources."""
    if _is_one_unit(entry) and (stages := list_stages(entry)):
        return _cover_stages(stages, node_sizes)
    if not entry.each:
        return make_local_shape(entry)
    on_gpus = get_resource_kind(entry.kind) == "GPU"
    size = max(1, to_units(entry.each / entry.hosts))
    spreads = _get_placement(entry) == "spread"
    return Shape(
        cpu=to_units(entry.cpus_each / entry.hosts) if on_gpus else size,
        gpu=_round_gpus(size) if on_gpus else 0,
        memory=to_units(entry.memory_each / entry.hosts),
        hosts=entry.hosts,
        aggregator_cpu=to_units(entry.cpus if on_gpus else entry.base),
        strategy="spread" if spreads else "pack",
        gathers=on_gpus and not spreads and bool(entry.spec.get("train")),
    )


def _get_placement(entry: Entry) -> object:
    resources = entry.spec.get("resources")
    return resources.get("placement") if isinstance(resources, dict) else None


def _is_one_unit(entry: Entry) -> bool:
    """Return whether the queue counts all of a run's processes as one worker; see `compute_run_resources`."""
    return not entry.each or _get_placement(entry) == "strict_pack"


def _cover_stages(stages: Sequence[Spec], node_sizes: Collection[Shape]) -> Shape:
    """Return the smallest equal bundles that fit on a node, and in which the workers of each stage fit."""
    aggregator_cpu = to_units(AGGREGATOR_NEEDS.cpu) if any(stage.has_aggregator for stage in stages) else 0
    working = [stage for stage in stages if not stage.served]
    if not working:
        return Shape(cpu=max(1, aggregator_cpu))
    placements = {stage.resources.placement for stage in stages}

    def divide(bundles: int) -> Shape:
        parts = [_sum_bundles(stage, ceil(_count_bundles(stage) / bundles)) for stage in working]
        cpu = max(part.cpu for part in parts)
        gpu = max(part.gpu for part in parts)
        memory = max(part.memory for part in parts)
        if "strict_pack" in placements:
            return Shape(cpu + aggregator_cpu, gpu, memory)
        return Shape(cpu, gpu, memory, bundles, aggregator_cpu, "spread" if "spread" in placements else "pack")

    def fits(shape: Shape) -> bool:
        return any(
            shape.cpu <= node.cpu and shape.gpu <= node.gpu and shape.memory <= node.memory for node in node_sizes
        )

    most = 1 if "strict_pack" in placements else max(map(_count_bundles, working))
    options = [divide(bundles) for bundles in range(most, 0, -1)]
    return min(filter(fits, options), key=lambda shape: shape.count_units(1), default=options[0])


def _count_bundles(stage: Spec) -> int:
    return stage.section.initial_worker_count * count_worker_hosts(stage)


def _sum_bundles(stage: Spec, count: int) -> Shape:
    need = get_worker_resources(stage)
    gpu = count * to_units(need.gpu)
    if 0 < need.gpu < 1 and gpu > UNITS:
        gpu = UNITS * ceil(count / (UNITS // to_units(need.gpu)))
    return Shape(count * to_units(need.cpu), gpu, count * to_units(need.memory_gb))


def _round_gpus(units: int) -> int:
    """Round up more than one GPU to whole ones, as Ray has no larger fractions."""
    return max(1, units) if units <= UNITS else UNITS * ceil(units / UNITS)
