"""Builders of the work requests of synchronous training, from its settings and state."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf
from typing import cast

from ripieno._shared.ballots import OVERLAP_BYTES
from ripieno.orchestrator.engine.core.messages import (
    AGGREGATOR,
    RECEIVE,
    RESIDENT,
    RETRY,
    SEND,
    SENT_LATER,
    STOP_AFTER,
    WORKER,
    Counts,
    Json,
    Place,
    Ref,
)
from ripieno.orchestrator.runtime.strategy.batch_assignment import Span
from ripieno.orchestrator.runtime.strategy.learning_rate_scaling import (
    compute_lr_factor,
    count_schedule_steps,
    has_percentages,
    list_range_test_ks,
    resolve_percentages,
    scale_lr_by_gain,
)
from ripieno.orchestrator.runtime.strategy.worker_operation_request import FINAL_CHECKPOINT, START, WorkRequest
from ripieno.orchestrator.train.strategy.gradient_statistics import are_statistics_due, is_rate_due
from ripieno.orchestrator.train.strategy.sync_training_settings import SyncTrainingSettings
from ripieno.orchestrator.train.strategy.training_state import Gradient, Phase, State

RANGE_STEPS = 60
ROUNDING = 1e-6  # in steps: the error of a sum of fractional steps
GANG_OPERATIONS = ("evaluate", "gradient", "local_steps")
LOW, HIGH = 1e-3, 1e2  # bounds of a range test, relative to the configured learning rate


def request_init(settings: SyncTrainingSettings) -> WorkRequest:
    inputs = FINAL_CHECKPOINT if settings.continues else {"given": START} if settings.started else {}
    place = Place(role=WORKER if settings.on_workers or settings.single_worker else AGGREGATOR)
    return WorkRequest("init", inputs, {"optimizer": settings.step_optimizer}, place, Counts.REQUIRED)


def request_range_tests(settings: SyncTrainingSettings, state: State) -> Sequence[WorkRequest]:
    """Request one range test for each tested k, at the batch size of k workers."""
    lr = float(settings.optimizer["lr"])
    params: Mapping[str, Json] = {
        **_build_backward_params(settings, state),
        "micro_batch_size": settings.backward.get("micro_batch_size") or settings.batch_size,
        "steps": RANGE_STEPS,
        "low": LOW * lr,
        "high": HIGH * lr,
        "optimizer": settings.optimizer,
        **settings.step,
    }
    return [
        WorkRequest(
            "range_test",
            {"weights": state.weights},
            {**params, "batch_size": k * settings.batch_size},
            Place(),
            Counts.REQUIRED,
        )
        for k in list_range_test_ks(settings.workers)
    ]


def request_gradient(settings: SyncTrainingSettings, state: State, worker: str, blocks: Sequence[Span]) -> WorkRequest:
    """Request a gradient, or local steps, from the newest weights on these blocks. `worker` may be ANY."""
    parts = state.blocks.split_by_epoch(blocks)
    params: dict[str, Json] = {
        "batch_size": settings.batch_size,
        "drop_last": settings.drop_last,
        **_build_backward_params(settings, state),
    }
    inputs = {"weights": state.worker_weights}
    kind = "gradient"
    if settings.local is None:
        ((params["epoch"], params["block"], _),) = parts
        params["chance"] = blocks[0].first  # work ids vary with timing and `continues`
        if settings.rough_norms:
            params["rough_norm"] = True
        if upcoming := state.blocks.queues.get(worker):
            params["upcoming"] = [divmod(block, state.blocks.per_epoch) for block in upcoming]
    else:
        kind = "local_steps"
        params |= {"blocks": parts, STOP_AFTER: sum(count for *_, count in parts)}
        params |= {"optimizer": _build_optimizer_params(settings, state), **settings.step}
        params |= _build_schedule_params(settings, state)
        params |= _build_progress_params(settings, state, steps_ahead=settings.workers * settings.local.steps)
        if worker in state.inner:
            inputs["inner"] = state.inner[worker]
    if discarded := state.blocks.find_discarded(blocks):
        params[RETRY] = state.blocks.discarded[discarded[0]]
    return WorkRequest(kind, inputs, params, Place(worker=worker), Counts.QUORUM, settings.late)


def describe_leased_gradient(
    settings: SyncTrainingSettings, state: State, worker: str, blocks: Sequence[Span], overlap: bool = False
) -> dict[str, Json]:
    """Return the parameters of a gradient under a lease."""
    params = add_gang_trainer(request_gradient(settings, state, worker, blocks), settings.trainer).params
    options = {"version": state.step, "overlap": overlap, **describe_gang(settings)}
    return {**params, "model": settings.model, RESIDENT: options}


def describe_gang(settings: SyncTrainingSettings) -> Mapping[str, Json]:
    """Return the parameters from which a gang's processes decide whether each can step its own shard."""
    return {} if settings.trainer is None else {"gang": settings.trainer, "optimizer": settings.step_optimizer}


def may_overlap(state: State, worker: str, members: int) -> bool:
    """Return whether a gradient may be counted at the start of its backward pass. A suspect's must first succeed."""
    return state.exchange.gradient_bytes >= OVERLAP_BYTES and members > 1 and worker not in state.suspects


def add_compression(request: WorkRequest, settings: SyncTrainingSettings, state: State) -> WorkRequest:
    """Add the compression settings and the worker's residual, if compression is on."""
    if settings.compression is None:
        return request
    residual = state.residuals.get(request.place.worker)
    inputs = {**request.inputs, **({"residual": residual} if residual else {})}
    return request._replace(inputs=inputs, params={**request.params, "compression": settings.compression})


def defer_send(steps: WorkRequest, own_delta: Ref) -> WorkRequest:
    """Make local steps keep their pseudo-gradient for a later SEND. `own_delta` is the unapplied one, or NONE."""
    inputs = {**steps.inputs, **({"own": own_delta} if own_delta else {})}
    return steps._replace(inputs=inputs, params={**steps.params, SENT_LATER: True})


def request_send(delta: Gradient) -> WorkRequest:
    return WorkRequest(SEND, {"own": delta.ref}, {}, Place(worker=delta.worker), Counts.TRANSFER)


def request_receive(weights: Ref, worker: str) -> WorkRequest:
    return WorkRequest(RECEIVE, {"weights": weights}, {}, Place(worker=worker), Counts.TRANSFER)


def request_aggregate(settings: SyncTrainingSettings, state: State, lawa: bool) -> WorkRequest:
    """Request the optimizer step. With `lawa`, it also computes the weight average."""
    inputs = {"weights": state.weights, "optimizer": state.optimizer}
    inputs.update({f"gradient.{gradient.work_id}": gradient.ref for gradient in state.gradients})
    statistics = are_statistics_due(state, settings)
    if statistics and state.previous_mean:
        inputs.update(previous_mean=state.previous_mean, previous_weights=state.previous_weights)
    rate = compute_lr_factor(len(state.gradients), settings.workers, state.exponent)
    gain = state.batches.gain(settings.shared, len(state.gradients))
    params: dict[str, Json] = {
        "gradients": [gradient.work_id for gradient in state.gradients],
        "samples": [gradient.samples for gradient in state.gradients],
        "optimizer": settings.step_optimizer if settings.local else _build_optimizer_params(settings, state),
        **({"clip_norm": None} if settings.local else settings.step),
        "keep_mean": statistics,
        "lr_factor": rate * scale_lr_by_gain(gain, str(settings.optimizer["name"])),
        **_build_progress_params(settings, state),
    }
    if is_rate_due(state, settings):
        params["measure_rate"] = True
    if settings.rough_norms:
        params["rough_norm"] = True
    if any(gradient.weight != gradient.samples for gradient in state.gradients):
        params["weights"] = [gradient.weight for gradient in state.gradients]
    if settings.compression is not None:
        params["compression"] = settings.compression
    if settings.local is None:
        params |= _build_schedule_params(settings, state)
    if state.next_round.round:
        params["coast"] = True
    if settings.ema is not None:
        params["ema"] = min(settings.ema, (1 + state.step) / (10 + state.step))
        inputs |= {"average": state.average} if state.average else {}
    if lawa:
        kept = {f"kept.{number}": ref for number, ref in enumerate(state.kept)}
        inputs |= kept
        params["lawa"] = list(kept)
    return WorkRequest("aggregate", inputs, params, Place(role=AGGREGATOR), Counts.REQUIRED)


def describe_replica_step(settings: SyncTrainingSettings, state: State, lawa: bool) -> dict[str, Json]:
    """Return the parameters of the optimizer step in the collective exchange."""
    keep = settings.lawa.checkpoints - 1 if settings.lawa else 0
    return {**request_aggregate(settings, state, lawa).params, "keep": keep}


def place_evaluation(part: WorkRequest, state: State, settings: SyncTrainingSettings) -> WorkRequest:
    """Place an evaluation part: on the aggregator while single CPU workers train, and otherwise on any worker."""
    return part if evaluates_on_workers(state, settings) else part.place_on_aggregator()


def evaluates_on_workers(state: State, settings: SyncTrainingSettings) -> bool:
    waits = state.phase in (Phase.JUDGEMENT, Phase.CHOICE)
    return bool(waits or settings.trainer or settings.on_workers or state.exchange.alone)


def add_gang_trainer(request: WorkRequest, trainer: Mapping[str, Json] | None) -> WorkRequest:
    """Add the `trainer` parameter to work that a gang's processes run together."""
    on_all_ranks = trainer is not None and request.kind in GANG_OPERATIONS and request.place.role == WORKER
    return request._replace(params={**request.params, "trainer": trainer}) if on_all_ranks else request


def _build_backward_params(settings: SyncTrainingSettings, state: State) -> Mapping[str, Json]:
    if settings.backward.get("precision") == "float16":
        return {**settings.backward, "loss_scale": state.scale.scale}
    return settings.backward


def _build_optimizer_params(settings: SyncTrainingSettings, state: State) -> Mapping[str, Json]:
    """Return the optimizer settings with the plateau reductions applied."""
    plateau = settings.learning_rate.plateau
    return settings.optimizer if plateau is None else plateau.reduce(settings.optimizer, state.plateau.lowered)


def _build_progress_params(settings: SyncTrainingSettings, state: State, steps_ahead: int = 0) -> Mapping[str, Json]:
    """Return the fraction of the training that is done after the used blocks and `steps_ahead` more."""
    by_data = (state.blocks.used + steps_ahead) / max(1, state.last_block(settings.epochs))
    return {"progress": min(1.0, max(by_data, (state.step + 1) / (settings.max_steps or inf)))}


def _build_schedule_params(settings: SyncTrainingSettings, state: State) -> Mapping[str, Json]:
    rate = settings.learning_rate
    if rate.schedule is None:
        return {}
    before = state.progress_blocks - (0 if settings.local else len(state.gradients))
    if rate.part is not None:
        epochs, share = rate.part
        whole, per_epoch = state.blocks.count_in_epochs(epochs), state.blocks.per_epoch
        position = int(whole * share * min(1.0, before / state.last_block(settings.epochs)))
        stretched = resolve_percentages(cast(Json, rate.schedule), count_schedule_steps(rate.per, whole, per_epoch, 1))
        return {"scheduled": {"schedule": stretched, "count": position // (per_epoch if rate.per == "epoch" else 1)}}
    # the previous round is still being exchanged
    exchanged = settings.local is not None and state.phase in (Phase.SENDING, Phase.AGGREGATE)
    blocks, at_once = state.last_block(settings.epochs), settings.blocks_per_step
    done = state.batches.worth + exchanged + ROUNDING
    if settings.max_steps is not None:  # whichever limit is nearer drives the schedule
        planned = min(blocks, settings.max_steps * at_once)
        before = max(before * planned / blocks, (state.step + exchanged) * planned / settings.max_steps)
        blocks, done = planned, before / at_once
    steps = count_schedule_steps(rate.per, blocks, state.blocks.per_epoch, at_once)
    count, schedule = int(done if rate.per == "round" else before // state.blocks.per_epoch), cast(Json, rate.schedule)
    if has_percentages(schedule):
        count = int(before * steps / blocks) if rate.per == "round" else count
        schedule = resolve_percentages(schedule, steps)
    if not settings.continues:  # the last steps are filled with blocks beyond the plan
        count = min(count, steps - 1)
    return {"scheduled": {"schedule": schedule, "count": count}}
