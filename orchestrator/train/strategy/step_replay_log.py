"""The log of steps since the last replica snapshot: each step's requests, and the snapshots that truncate it.

The current step is `exchange.log[exchange.applied]`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from ripieno.orchestrator.engine.core.messages import (
    RESIDENT,
    RETRY,
    STEPS,
    STOP_AFTER,
    Json,
    Ref,
    WorkResult,
    make_resident_ref,
)
from ripieno.orchestrator.train.strategy.all_reduce_state import Contribution, Exchange, InnerState, Snapshot
from ripieno.orchestrator.train.strategy.process_group_membership import Requests

SNAPSHOT_S = 30.0
SNAPSHOT_SHARE = 0.03
SNAPSHOT_STEPS = 2000
"""Default snapshot policy: the minimum interval, the maximum share of run time, and the log length that forces one."""

SUMMED = ("change_norm2", "step_norm2", "step_dot_gradient")


def make_contribution(completed: WorkResult) -> Contribution:
    """Record how to compute a counted gradient again."""
    work, result, _ = completed
    params = {name: value for name, value in work.params.items() if name != RESIDENT}
    if STOP_AFTER in params and STEPS in result.metrics:
        params[STOP_AFTER] = int(result.metrics[STEPS])
    return Contribution(work.id, result.worker, work.kind, params, "inner" in work.inputs)


def locate(exchange: Exchange, contribution: Contribution, completed: WorkResult) -> None:
    """Record which worker holds a gradient, unless that worker has been dropped."""
    work, result, dispatched_s = completed
    contribution.samples = result.metrics["samples"]
    contribution.weight = result.metrics.get("weight", contribution.samples)
    contribution.computed_s = result.computed_s
    exchange.longest_s = max(exchange.longest_s, result.received_s - dispatched_s)
    if work.id in exchange.requested:
        contribution.worker = result.worker
        contribution.work_id = work.id
        exchange.gradient_s[result.worker] = result.computed_s


def add_resident_outputs(completed: WorkResult) -> WorkResult:
    """Name the outputs that stayed on the worker, which its result does not list."""
    work, result, _ = completed
    if RESIDENT not in work.params or result.failure is not None:
        return completed
    names = ("gradient", "inner") if STOP_AFTER in work.params else ("gradient",)
    return completed._replace(
        result=result._replace(outputs={name: make_resident_ref(work.id, name) for name in names})
    )


def combine_statistics(first: Mapping[str, float], slices: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Return the metrics of a step, of which each member has computed the quorum's statistics on one slice."""
    metrics = {name: value for name, value in first.items() if name not in SUMMED}
    rated = [part for part in slices if "slice_norm2" in part]
    if (total := sum(part["slice_norm2"] for part in rated)) > 0:
        pushed = sum(part["slice_norm2"] * part["effective_learning_rate"] for part in rated)
        metrics["effective_learning_rate"] = pushed / total
    if len(slices) == first["members"] and all(SUMMED[0] in part for part in slices):
        metrics |= {name: sum(part[name] for part in slices) for name in SUMMED}
    return metrics


def assign(
    exchange: Exchange, missing: Sequence[Contribution], *, by_owner: bool
) -> Iterator[tuple[Contribution, str, InnerState | None]]:
    """Yield each lost gradient with the member that will recompute it, and its inner optimizer's state."""
    members = exchange.members.hosts
    load = dict.fromkeys([worker for worker in members if worker not in exchange.stalled] or members, 0)
    for contribution in sorted(missing, key=lambda contribution: contribution.owner not in load):
        inner = exchange.inner[contribution.owner] if contribution.has_inner else None
        owner = contribution.owner if by_owner and contribution.owner in load else ""
        worker = (inner.worker if inner else "") or owner or min(load, key=load.__getitem__)
        load[worker] += 1
        yield contribution, worker, inner


def request_reduce(exchange: Exchange, dtype: str, skips_stalled: bool = False) -> Requests:
    contributions = exchange.log[exchange.applied].contributions
    samples = [contribution.samples for contribution in contributions]
    weights = [contribution.weight for contribution in contributions]
    common: dict[str, Json] = {"samples": samples, "weights": weights if any(weights) else samples, "dtype": dtype}
    by_worker: dict[str, list[Json]] = {worker: [] for worker in exchange.members.hosts}
    for position, contribution in enumerate(contributions):
        by_worker[contribution.worker].append([position, contribution.work_id])
    requests: dict[str, dict[str, Json]] = {worker: {**common, "own": own} for worker, own in by_worker.items()}
    if skips_stalled and exchange.overlaps and len(contributions) > 1:
        for contribution in (item for item in contributions if RETRY not in item.params):
            requests[contribution.worker]["stall_s"] = exchange.choose_stall_s(contribution.computed_s)
    return requests


def request_step(exchange: Exchange) -> tuple[Requests, Mapping[str, Ref]]:
    """Return the members' parameters, and the inputs from which a replay makes the same step."""
    step = exchange.log[exchange.applied]
    members = exchange.members.hosts
    assert step.params is not None
    inputs = exchange.replica_inputs | {
        f"gradient.{position}": make_resident_ref(contribution.work_id, "gradient")
        for position, contribution in enumerate(step.contributions)
    }
    keep: dict[str, list[Ref]] = {worker: [] for worker in members}
    for inner in find_inner_after(exchange).values():
        keep.get(inner.worker, []).append(inner.ref)
    requests = {
        worker: {**step.params, "rank": rank, "size": len(members), "inner": keep[worker]}
        for rank, worker in enumerate(members)
    }
    return requests, inputs


def find_inner_after(exchange: Exchange) -> dict[str, InnerState]:
    """Return the inner optimizer states that are current once the step is taken."""
    inner = dict(exchange.inner)
    for contribution in exchange.log[exchange.applied].contributions:
        if STOP_AFTER in contribution.params and contribution.worker:
            inner[contribution.owner] = InnerState(
                make_resident_ref(contribution.work_id, "inner"), contribution.worker
            )
        else:
            inner.pop(contribution.owner, None)
    return inner


def rewind(exchange: Exchange) -> None:
    """Forget all resident values, so that the replica is loaded from the snapshot again."""
    exchange.members.holders.clear()
    exchange.requested.clear()
    exchange.applied = 0
    exchange.distributing = True
    exchange.next_snapshot = None
    exchange.inner = {owner: InnerState(ref) for owner, ref in exchange.snapshot.inner.items()}
    for step in exchange.log:
        for contribution in step.contributions:
            contribution.worker = ""


def is_snapshot_due(exchange: Exchange, snapshot_s: float | None) -> bool:
    long_log = snapshot_s is None and len(exchange.log) >= SNAPSHOT_STEPS
    due = bool(exchange.log) and (long_log or exchange.now_s >= exchange.snapshot_due_s)
    return due and exchange.next_snapshot is None


def begin_snapshot(
    exchange: Exchange, has_frozen: bool
) -> tuple[Snapshot, list[tuple[str, Mapping[str, Json], Mapping[str, Ref]]]]:
    """Return the new snapshot, and each member with the parameters and inputs of its export.

    Shards leave frozen parameters out. With `has_frozen` the first weights stay in the snapshot to supply them.
    """
    members = exchange.members.hosts
    frozen = {"weights": exchange.snapshot.inputs["weights"]} if has_frozen else {}
    stored = {owner: inner.ref for owner, inner in exchange.inner.items() if not inner.worker}
    snapshot = exchange.next_snapshot = Snapshot(frozen, stored, steps=len(exchange.log), started_s=exchange.now_s)
    requests: list[tuple[str, Mapping[str, Json], Mapping[str, Ref]]] = []
    for rank, worker in enumerate(members):
        inner = {f"inner.{owner}": entry.ref for owner, entry in exchange.inner.items() if entry.worker == worker}
        inputs = exchange.replica_inputs | inner
        requests.append((worker, {"shard": [rank, len(members)], "inner": inner}, inputs))
    return snapshot, requests


def take_shard(exchange: Exchange, snapshot: Snapshot, completed: WorkResult, snapshot_s: float | None) -> None:
    """Add an exported shard to the snapshot. The last shard truncates the log; a failure abandons the snapshot."""
    outputs = dict(completed.result.outputs)
    rank = snapshot.in_flight.pop(completed.work.id)
    if completed.result.failure is None:
        snapshot.inputs[f"shard.{rank}"] = outputs.pop("shard")
        snapshot.inner |= {name.removeprefix("inner."): ref for name, ref in outputs.items()}
        if snapshot.in_flight:
            return
        exchange.snapshot = snapshot
        exchange.applied -= snapshot.steps
        del exchange.log[: snapshot.steps]
    duration_s = exchange.now_s - snapshot.started_s
    exchange.next_snapshot = None
    interval_s = snapshot_s or max(SNAPSHOT_S, duration_s / SNAPSHOT_SHARE)
    exchange.snapshot_due_s = exchange.now_s + (interval_s if completed.result.failure is None else duration_s)
