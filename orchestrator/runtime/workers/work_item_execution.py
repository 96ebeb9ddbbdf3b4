"""Execution of a work item in this process: read its inputs, call its `trainers` operation and store the outputs."""

from __future__ import annotations

import traceback
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from math import ceil
from pkgutil import resolve_name
from types import TracebackType
from typing import Any, TypeAlias
from zlib import crc32

import torch

from ripieno._shared.pass_sizes import read_pass_sizes
from ripieno._shared.run_logging import log_scope, mute_logging
from ripieno.cluster.device_errors import find_device_error, is_out_of_memory
from ripieno.cluster.shared_memory import SharedMemoryFull
from ripieno.cluster.text_sanitizing import MAX_MESSAGE_CHARS, sanitize_text
from ripieno.orchestrator.engine.core.engine_interfaces import Values
from ripieno.orchestrator.engine.core.messages import (
    AUDIT,
    AUDIT_MACHINE,
    FLOWER_CLIENT,
    FLOWER_ROUND,
    FLOWER_SERVER,
    PREPARE,
    PREVIOUS,
    Cause,
    Failure,
    Json,
    Ref,
    Work,
)
from ripieno.orchestrator.engine.storage.data_record import COMPARE_DATA
from ripieno.orchestrator.engine.worker_pools.executor_interface import ONLY_OUTPUTS, Execute, WorkFailed
from ripieno.orchestrator.errors import ValueConflict, ValueMissing
from ripieno.orchestrator.runtime.strategy.model_evaluation import EVALUATIONS
from ripieno.orchestrator.runtime.verb_operations import RUN_CELL, RUN_FEDERATED_TRIAL, RUN_FLOWER_OPERATION
from ripieno.orchestrator.runtime.workers.data_versions import compare_data
from ripieno.orchestrator.runtime.workers.model_loading import open_previous
from ripieno.trainers import Context, Tensors, run_kind
from ripieno.trainers.determinism import explain_nondeterminism, get_determinism, machine
from ripieno.trainers.errors import (
    AggregationDiverged,
    BackwardTimeout,
    BatchDivided,
    ClientCannotEvaluate,
    ClientResultInvalid,
    ClientTooSmall,
    ExchangeAborted,
    Interrupted,
    NonFinite,
    OverlapUnsafe,
    RuleInvalid,
    ShardMissing,
    ValueDamaged,
    WeightReadLate,
    WeightsMismatch,
)
from ripieno.trainers.operations.operation_interface import Kind, Outputs
from ripieno.trainers.rng_seeding import keep_draws_secret
from ripieno.trainers.tasks.previous_stage_outputs import Previous
from ripieno.trainers.tensors.kept_values import KeyedValue
from ripieno.trainers.tensors.safetensors_encoding import view_bytes
from ripieno.trainers.training.batch_division import DivisionRefused, PassTooLarge
from ripieno.trainers.training.worker_context import SingleItemCache
from ripieno.trainers.user_code_exit_guard import intercept_exits, is_shutdown_request
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

OWN_PACKAGES = ("ripieno.orchestrator.", "ripieno.trainers.", "ripieno.cluster.")

RunOperation: TypeAlias = Callable[[str, Mapping[str, Tensors], Mapping[str, Json], Context], Outputs]


def run_operation(kind: str, inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Run an operation of `trainers`, or one that needs its verb's code, with batches that fit in memory."""
    if kind == "trial" and "cell" in params:  # its own work items come here again
        operation: Kind = resolve_name(RUN_CELL)
        return operation(inputs, params, context)
    if kind == "trial" and "federate" in params:
        operation = resolve_name(RUN_FEDERATED_TRIAL)
    elif kind in (FLOWER_ROUND, FLOWER_SERVER, FLOWER_CLIENT) or _prepares_flower(kind, params, context):
        operation = partial(resolve_name(RUN_FLOWER_OPERATION), kind)
    elif kind == COMPARE_DATA and not context.is_site:
        return compare_data(inputs, params, context)
    else:
        operation = partial(run_kind, kind)
    return context.division.run(params, lambda own: operation(inputs, own, context))


def _prepares_flower(kind: str, params: Mapping[str, Json], context: Context) -> bool:
    return kind == PREPARE and FLOWER_CLIENT in params and not context.is_site


def make_executor(values: Values, context: Context, run: RunOperation = run_operation) -> Execute:
    """Return an `Execute` that calls `run` with this context and turns errors into WorkFailed.

    SharedMemoryFull propagates, because it is not the work item's fault and would hit the next one too.
    """
    context, previous = replace(context, room=values.allocate), SingleItemCache[Previous]()
    scope = object()  # a run within a trial has the same references for other values

    def execute(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
        try:
            inputs = {name: values.get(ref) for name, ref in work.inputs.items()}
            if not context.is_site:  # it outlives an engine, and the next one may use a reference again
                inputs = {name: KeyedValue(value, (scope, work.inputs[name])) for name, value in inputs.items()}
            if files := {name: inputs.pop(name) for name in PREVIOUS if name in inputs}:
                context.task.previous = previous.get(0, lambda: open_previous(files, context.device))
            with _scope_logging(work), _scope_draws(context), intercept_exits():
                model = work.params.get("model")
                own = context.for_model(model) if isinstance(model, Mapping) else context
                context.kept.select_model(model)
                try:
                    outputs, metrics = run(work.kind, inputs, work.params, own.begin_work(work.id))
                finally:
                    if own is not context:  # or each kept Task would have its idle processes
                        own.close_loaders()
            if AUDIT in work.params:
                metrics = _add_audit_metrics(metrics, outputs, context)
            wanted: Any = work.params.get(ONLY_OUTPUTS, outputs)
            refs = {name: Ref(f"{work.id}.{name}") for name in outputs if name in wanted}
            for name, ref in refs.items():
                if _put(values, ref, outputs[name]):
                    context.kept.rename(outputs[name], (scope, ref))
            return refs, metrics
        except BaseException as error:
            if isinstance(error, SharedMemoryFull) or is_shutdown_request(error):
                raise
            raise WorkFailed(classify_error(error)) from error

    return execute


def _scope_draws(context: Context) -> AbstractContextManager[None]:
    """Hide a site's random numbers, whichever operation its server asks for."""
    if context.is_site:
        return keep_draws_secret(context.device)
    return nullcontext()


def _scope_logging(work: Work) -> AbstractContextManager[None]:
    """Give user code's logging the work item's step and trial, or discard it if the work is being repeated."""
    params: Mapping[str, Any] = work.params
    if ONLY_OUTPUTS in params:
        return mute_logging()
    if work.kind == "trial":
        return log_scope(f"trial-{params['number']}", ceil(params["end"]))
    # an evaluation is requested in the round after the step that it evaluates
    return log_scope(step=max(0, work.round - (work.kind in EVALUATIONS)))


def _add_audit_metrics(
    metrics: Mapping[str, float], outputs: Mapping[str, Tensors], context: Context
) -> dict[str, float]:
    """Add a hash of the machine and the pass size, and the gradient's checksum, which a sharded replica adds itself."""
    computed_by = repr(machine(context.device)) + "".join(f" {size}" for size in read_pass_sizes(metrics).values())
    added = {**metrics, AUDIT_MACHINE: float(crc32(computed_by.encode()))}
    if "gradient" in outputs:
        added[AUDIT] = float(crc32(view_bytes(outputs["gradient"][PARAMETERS])))
    return added


def _put(values: Values, ref: Ref, value: Tensors) -> bool:
    """Store an output. A conflict raises ValueConflict in a run that promises equal bits; else the first value wins.

    Returns:
        Whether the stored value is this one.
    """
    try:
        values.put(ref, value)
    except ValueConflict:
        if get_determinism() in ("auto", "strict"):
            raise
        return False
    return True


def classify_error(error: BaseException) -> Failure:
    """Classify an exception from a work item. Unknown exception types are attributed to user code."""
    cause, message, traceback_ = _match_error(error)
    return Failure(cause, sanitize_text(message), sanitize_text(traceback_[-MAX_MESSAGE_CHARS:]))


def _match_error(error: BaseException) -> Failure:
    message = explain_nondeterminism(error) or f"{type(error).__name__}: {error}".rstrip(": ")
    match error:
        case WorkFailed():
            return error.failure
        case PassTooLarge() | DivisionRefused():
            return Failure(Cause.OUT_OF_MEMORY, str(error))
        case _ if device_error := find_device_error(error):
            if is_out_of_memory(device_error):
                return Failure(Cause.OUT_OF_MEMORY, device_error)
            return Failure(Cause.DEVICE_ERROR, device_error, _format_user_traceback(error))
        case RuleInvalid(__cause__=cause):
            return Failure(Cause.USER_ERROR, message, _format_user_traceback(cause) if cause else "")
        case NonFinite() | AggregationDiverged():
            return Failure(Cause.NON_FINITE, str(error))
        case ExchangeAborted():
            return Failure(Cause.NETWORK, str(error))
        case BackwardTimeout():
            return Failure(Cause.TIMEOUT, str(error))
        case ClientTooSmall() | ClientCannotEvaluate() | OverlapUnsafe() | BatchDivided() | WeightReadLate():
            return Failure(Cause.UNFIT, str(error))
        case Interrupted():
            return Failure(Cause.CANCELLED, str(error))
        case MemoryError() | torch.OutOfMemoryError():
            return Failure(Cause.OUT_OF_MEMORY, message)
        case (
            ValueMissing()
            | ValueConflict()
            | ValueDamaged()
            | WeightsMismatch()
            | ShardMissing()
            | ClientResultInvalid()
        ):
            return Failure(Cause.BAD_REPLY, str(error))
        case _:
            return Failure(Cause.USER_ERROR, message, _format_user_traceback(error))


def _format_user_traceback(error: BaseException) -> str:
    """Format the traceback from the first frame of user code, or in full if there is none."""
    frames: TracebackType | None = error.__traceback__
    while frames is not None and frames.tb_frame.f_globals.get("__name__", "").startswith(OWN_PACKAGES):
        frames = frames.tb_next
    return "".join(traceback.format_exception(type(error), error, frames or error.__traceback__))
