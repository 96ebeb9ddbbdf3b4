"""The bundles that a queued run needs on nodes."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from math import ceil

from ripieno.orchestrator.controller.node_pools import get_resource_kind
from ripieno.orchestrator.controller.run_profiles import get_profile
from ripieno.orchestrator.controller.run_queue import Entry
from ripieno.orchestrator.controller.scheduling.cluster_model import UNITS, Shape, to_units
from ripieno.orchestrator.runtime.verb.run_profile import Processes


def count_fewest_workers(entry: Entry) -> int:
    """Return the number of workers with which a run goes on after it has lost nodes."""
    stages = () if _is_one_unit(entry) else get_profile(entry).stages
    return min(entry.least, stages[0].fewest) if stages else entry.least


def make_local_shape(entry: Entry) -> Shape:
    """Return a run's shape on the controller's own machine, where a run with GPUs does not wait for CPUs."""
    size = to_units(entry.each) or to_units(entry.base) // max(1, entry.least)  # an oversized run's workers share all
    memory = to_units(entry.memory_each)
    if get_resource_kind(entry.kind) == "GPU":
        return Shape(0, _round_gpus(size), memory)
    return Shape(max(1, size), 0, memory, aggregator_cpu=to_units(entry.base) if entry.each else 0)


def make_shape(entry: Entry, node_sizes: Collection[Shape]) -> Shape:
    """Return a run's shape on a cluster whose nodes have these resources."""
    if _is_one_unit(entry) and (stages := get_profile(entry).stages):
        return _cover_stages(stages, node_sizes)
    if not entry.each:
        return make_local_shape(entry)
    on_gpus = get_resource_kind(entry.kind) == "GPU"
    size = max(1, to_units(entry.each / entry.hosts))
    profile = get_profile(entry)
    spreads = profile.placement == "spread"
    return Shape(
        cpu=to_units(entry.cpus_each / entry.hosts) if on_gpus else size,
        gpu=_round_gpus(size) if on_gpus else 0,
        memory=to_units(entry.memory_each / entry.hosts),
        hosts=entry.hosts,
        aggregator_cpu=to_units(entry.cpus if on_gpus else entry.base),
        strategy="spread" if spreads else "pack",
        gathers=on_gpus and not spreads and profile.gathers,
    )


def _is_one_unit(entry: Entry) -> bool:
    """Return whether the queue counts all of a run's processes as one worker; see `compute_run_resources`."""
    return not entry.each or get_profile(entry).placement == "strict_pack"


def _cover_stages(stages: Sequence[Processes], node_sizes: Collection[Shape]) -> Shape:
    """Return the smallest equal bundles that fit on a node, and in which the workers of each stage fit."""
    aggregator_cpu = to_units(max(stage.aggregator_cpu for stage in stages))
    working = [stage for stage in stages if stage.least]
    if not working:
        return Shape(cpu=max(1, aggregator_cpu))
    placements = {stage.placement for stage in stages}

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


def _count_bundles(stage: Processes) -> int:
    return stage.least * stage.hosts


def _sum_bundles(stage: Processes, count: int) -> Shape:
    need = stage.worker
    gpu = count * to_units(need.gpu)
    if 0 < need.gpu < 1 and gpu > UNITS:
        gpu = UNITS * ceil(count / (UNITS // to_units(need.gpu)))
    return Shape(count * to_units(need.cpu), gpu, count * to_units(need.memory_gb))


def _round_gpus(units: int) -> int:
    """Round up more than one GPU to whole ones, as Ray has no larger fractions."""
    return max(1, units) if units <= UNITS else UNITS * ceil(units / UNITS)
