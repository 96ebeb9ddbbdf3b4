"""The values that a run may still need: the roots for snapshots and garbage collection."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterator
from itertools import chain

from ripieno._shared.pass_sizes import PASS_SIZES, read_pass_sizes
from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.engine_interfaces import Values
from ripieno.orchestrator.engine.core.messages import (
    CHECKPOINT,
    EXPORT,
    FLOWER_ROUND,
    FLOWER_SERVER,
    LARGE_REPLICA_BYTES,
    LEASE,
    MISSING_INPUT,
    NO_TIMEOUT_S,
    ON_DEVICE,
    ON_HOST,
    REPORT,
    RESIDUAL,
    SEND,
    SENT_LATER,
    STEPS,
    STOP_AFTER,
    THRESHOLD,
    EventBatch,
    Place,
    Ref,
    Result,
    Work,
    WorkResult,
    is_restored,
)
from ripieno.trainers.distributed import RANKS, TRAINER


def iter_unfinished_work(core: Core) -> Iterator[Work]:
    """Yield work that is in flight, queued, or answered but not yet delivered to the strategy."""
    placement = core.state.placement
    waiting = (attempt.work for attempt in chain(placement.attempts.values(), *placement.queues.values()))
    answered = (make_reproducible(completed.work, completed.result) for completed in _iter_undelivered(core))
    return map(core.add_common_inputs, chain(waiting, answered))


def make_reproducible(work: Work, result: Result) -> Work:
    """Return the work item that reproduces this result bit for bit.

    It has the steps, ranks and pass sizes that were actually used, and omits inputs that the worker lacked.
    """
    if result.report and work.kind == LEASE:
        return work._replace(params={"model": work.params["model"], REPORT: b64encode(result.report).decode()})
    if work.kind == FLOWER_SERVER and CHECKPOINT in result.outputs:  # timing decides which work item has which message
        return work._replace(kind=FLOWER_ROUND, inputs={}, place=Place(), timeout_s=NO_TIMEOUT_S)
    if sizes := read_pass_sizes(result.metrics):
        work = work._replace(params={**work.params, PASS_SIZES: sizes})
    if ON_HOST in result.metrics and ON_DEVICE in work.params:
        work = work._replace(params={**work.params, ON_DEVICE: False})
    text = {STOP_AFTER: STEPS} if STOP_AFTER in work.params else {}
    text |= {RANKS: RANKS} if TRAINER in work.params else {}
    found = {param: int(result.metrics[metric]) for param, metric in text.items() if metric in result.metrics}
    present = {name: ref for name, ref in work.inputs.items() if MISSING_INPUT + name not in result.metrics}
    has_outputs = THRESHOLD in work.params and bool(
        result.outputs
    )  # force outputs, even if another machine rounds differently
    if not found and not has_outputs and len(present) == len(work.inputs):
        return work
    params = {param: value for param, value in work.params.items() if param != THRESHOLD or not has_outputs}
    return work._replace(params={**params, **found}, inputs=present)


def find_root_refs(core: Core) -> set[Ref]:
    """Return the references from which every needed value can be recomputed, except resident and transient ones.

    These are the strategy's values, the inputs of unfinished work, and undelivered outputs that cannot be recomputed.
    """
    return {ref for ref in _find_referenced(core) if is_restored(ref)}


def _find_referenced(core: Core) -> set[Ref]:
    inputs = (work.inputs.values() for work in iter_unfinished_work(core))
    undelivered = (
        completed.result.outputs.values()
        for completed in _iter_undelivered(core)
        if completed.work.irreplaceable or CHECKPOINT in completed.result.outputs
    )
    return set(core.strategy.list_live_refs()).union(core.common_inputs.values(), *inputs, *undelivered)


def find_live_refs(core: Core) -> set[Ref]:
    """Return the references still in use: `find_root_refs`, resident and transient values, and undelivered outputs."""
    return _find_referenced(core).union(*(completed.result.outputs.values() for completed in _iter_undelivered(core)))


def find_idle_refs(core: Core, values: Values) -> set[Ref]:
    """Return the stored values that need not be in memory after a resume, such as the state of federated clients."""
    stored = values.checksums([*core.strategy.list_idle_refs()])
    return set(stored).difference(*(work.inputs.values() for work in iter_unfinished_work(core)))


def find_irreplaceable_refs(core: Core, batch: EventBatch) -> list[Ref]:
    """Return the outputs in an unhandled event batch that cannot be recomputed."""
    return [
        ref
        for work, result in iter_current_results(core, batch)
        if work.irreplaceable
        for ref in result.outputs.values()
    ]


def find_exported_refs(core: Core, batch: EventBatch) -> list[Ref]:
    """Return the outputs in an event batch that come from a worker's replica or trial, and so are in no snapshot."""
    return [
        ref
        for work, result in iter_current_results(core, batch)
        if work.kind == EXPORT or CHECKPOINT in result.outputs
        for ref in result.outputs.values()
    ]


def find_loaded_refs(core: Core, batch: EventBatch) -> list[Ref]:
    """Return the values that a worker has copied into a large replica, according to an unhandled event batch."""
    return [
        ref
        for work, result in iter_current_results(core, batch)
        if work.kind == "load" and result.metrics.get("gradient_bytes", 0) >= LARGE_REPLICA_BYTES
        for ref in work.inputs.values()
    ]


def find_stateful_results(core: Core, batch: EventBatch) -> list[tuple[Result, Ref]]:
    """Return the results in an unhandled event batch that depend on worker-local state.

    Each is paired with a reference that stays on its worker if the worker is on another host.
    """
    found = []
    for work, result in iter_current_results(core, batch):
        if RESIDUAL in result.outputs:
            found.append((result, result.outputs[RESIDUAL]))
        elif result.outputs and SENT_LATER in work.params:
            found.append((result, result.outputs["gradient"]))
        elif result.outputs and work.kind == SEND:
            found.append((result, work.inputs["own"]))
    return found


def iter_current_results(core: Core, batch: EventBatch) -> Iterator[tuple[Work, Result]]:
    """Yield the results of current attempts, skipping duplicates and superseded attempts."""
    running = core.state.placement.attempts
    answered = ((event, running.get(event.work_id)) for event in batch.events if isinstance(event, Result))
    return ((attempt.work, result) for result, attempt in answered if attempt and attempt.number == result.attempt)


def _iter_undelivered(core: Core) -> Iterator[WorkResult]:
    return chain(*(round_.counted for round_ in core.state.rounds.values() if not round_.met))
