"""The worker process: receives work items from its session, executes them and sends the results."""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from pkgutil import resolve_name
from typing import Self, TypeAlias

import msgspec

from ripieno.cluster.scratch_folders import join_scratch_folder
from ripieno.cluster.shared_memory import SharedMemoryFull
from ripieno.cluster.shared_memory_cleanup import reap
from ripieno.cluster.worker_connections import SessionCredentials, WorkerSession
from ripieno.cluster.worker_connections.in_flight_request_tracking import ReceivedWork
from ripieno.orchestrator.engine.core.messages import (
    DEVICE,
    PREPARE,
    RECEIVE,
    RESIDUAL,
    SEND,
    SENT_LATER,
    STOP_AFTER,
    WORKER,
    Assignment,
    Cause,
    Failure,
    Ref,
    Result,
    Work,
)
from ripieno.orchestrator.engine.storage.run_folder import SHARED_PREFIX
from ripieno.orchestrator.engine.worker_pools.executor_interface import ONLY_OUTPUTS, Execute, WorkFailed, get_report
from ripieno.orchestrator.engine.worker_pools.latency_models import Pareto, hash_to_uniform
from ripieno.orchestrator.engine.worker_pools.protobuf_conversion import assignment_from_proto, result_to_proto
from ripieno.orchestrator.runtime.verb_operations import ALL_REDUCE_GANG_MEMBER, ALL_REDUCE_MEMBER
from ripieno.orchestrator.runtime.workers.host_labels import describe_host
from ripieno.orchestrator.runtime.workers.injected_slowdown import Slowdown, sleep
from ripieno.orchestrator.runtime.workers.nccl_network_interface import select_nccl_interface
from ripieno.orchestrator.runtime.workers.worker_process_setup import TaskSettings, init_worker_context
from ripieno.trainers.distributed import TRAINER

ENTRY = "ripieno.orchestrator.runtime.workers.worker_main_loop:serve"
"""Entry point for a launcher's `Member`. It takes `WorkerSettings.to_json()`."""

MakeExecute: TypeAlias = Callable[[WorkerSession], Execute]
"""A factory for an executor, given the session that provides its values and interrupts."""

NOT_RECEIVED_S = 0.0  # placeholder for `received_s`, which the engine sets
DELAY_SEED = 0xDE1A  # seed of injected delays


@dataclass(frozen=True, slots=True)
class WorkerSettings:
    """The settings of one worker, passed as JSON that includes the run's secret.

    Attributes:
        slow_factor: Injected slowdown, >= 1; see also `Slowdown`.
        delay: Injected extra delay, drawn per work ID. Neither injection applies to preparation or transfers.
        share: If False, ignore the engine's shared memory, as on another host.
        slots: Number of work items queued on the worker at once. They run sequentially.
        training: The task settings; None for entry points that do not train.
        gang: True if the worker has several processes.
    """

    endpoint: SessionCredentials
    name: str
    role: str = WORKER
    labels: Mapping[str, str] = field(default_factory=dict)
    slow_factor: float = 1.0
    delay: Pareto | None = None
    share: bool = True
    slots: int = 1
    training: TaskSettings | None = None
    gang: bool = False

    def extra_s(self, work: Work, computed_s: float) -> float:
        """Return the injected delay for a work item that took `computed_s`."""
        if work.kind in (PREPARE, SEND, RECEIVE):
            return 0.0
        late_s = 0.0 if self.delay is None else self.delay.seconds(hash_to_uniform(DELAY_SEED, work.id))
        return late_s if STOP_AFTER in work.params else (self.slow_factor - 1) * computed_s + late_s

    def to_json(self) -> str:
        return json.dumps(asdict(self), default=msgspec.to_builtins)

    @classmethod
    def from_json(cls, text: str) -> Self:
        data = json.loads(text)
        data["endpoint"] = SessionCredentials.from_dict(data["endpoint"])
        if data["delay"] is not None:
            data["delay"] = Pareto(**data["delay"])
        if data["training"] is not None:
            data["training"] = msgspec.convert({"format": None, **data["training"]}, TaskSettings)
        return cls(**data)


def serve(argument: str) -> None:
    """Run a training worker: load the task, connect, and work until the engine disconnects.

    If the task cannot be loaded, every work item fails with the user's traceback.

    Raises:
        Refused, EngineGone: See `WorkerSession.take`.
    """
    settings = WorkerSettings.from_json(argument)
    assert settings.training is not None, "a training worker needs to know what to train"
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the engine handles Ctrl-C
    if settings.training.device != "cpu":
        select_nccl_interface(settings.endpoint)
    make_execute = prepare(settings.training, settings.role, settings.slow_factor, settings.endpoint.secret, settings)
    work_for_engine(describe_device(settings), make_execute)


def describe_device(settings: WorkerSettings) -> WorkerSettings:
    """Add the name of the worker's GPU to its labels, which the journal records."""
    if settings.training is None or settings.training.device == "cpu":
        return settings
    from ripieno.trainers.devices import find_accelerator, get_device_name

    with suppress(RuntimeError):  # a broken GPU fails the first work instead, and is then probed
        if (gpu := find_accelerator()) is not None:
            return replace(settings, labels={**settings.labels, DEVICE: get_device_name(gpu)})
    return settings


def work_for_engine(settings: WorkerSettings, make_execute: MakeExecute) -> None:
    """Connect to the engine and execute its work items sequentially on this thread."""
    reap(Path(settings.endpoint.folder).parent, SHARED_PREFIX)  # shared memory left by crashed runs
    labels = {**describe_host(), **settings.labels}
    with WorkerSession(
        settings.endpoint,
        settings.name,
        role=settings.role,
        slots=settings.slots,
        labels=labels,
        share=settings.share,
    ) as session:
        for _ in serve_work(session, make_execute(session), settings.extra_s):
            pass


def serve_work(
    session: WorkerSession,
    execute: Execute,
    extra_s: Callable[[Work, float], float] = lambda work, computed_s: 0.0,
    screen: Callable[[Work, Result], Result] = lambda work, result: result,
) -> Iterator[tuple[Work, Result]]:
    """Execute and answer a session's work items, yielding each with its result.

    `screen` returns the result that is sent in place of the computed one.

    Raises:
        Refused, EngineGone: See `WorkerSession.take`.
    """
    while (received := session.take()) is not None:
        assignment = assignment_from_proto(received.assignment, session.worker)
        work = assignment.work
        damage = "; ".join(filter(None, map(session.damage, work.inputs.values())))
        result = (
            _make_failed_result(assignment, Failure(Cause.BAD_REPLY, damage))
            if damage
            else _execute_assignment(assignment, execute)
        )
        if (sleep_s := extra_s(work, result.computed_s)) > 0:
            result = _delay_result(work, result, sleep_s, session.interrupted)
        result = screen(work, result)
        try:
            message = result_to_proto(result)
        except ValueError as error:
            result = _make_failed_result(assignment, Failure(Cause.USER_ERROR, str(error)), result.computed_s)
            message = result_to_proto(result)
        message.deferred.extend(_find_deferred(work, result))
        session.answer(received, message, _make_placeholders(work, result))
        yield work, result


def _execute_assignment(assignment: Assignment, execute: Execute) -> Result:
    work, worker, attempt = assignment
    started_s = time.perf_counter()
    try:
        outputs, metrics = execute(work)
    except WorkFailed as error:
        return _make_failed_result(assignment, error.failure, time.perf_counter() - started_s)._replace(
            metrics=error.metrics, report=get_report(error.metrics)
        )
    except SharedMemoryFull as full:
        return _make_failed_result(assignment, Failure(Cause.NO_ROOM, str(full)), time.perf_counter() - started_s)
    computed_s = time.perf_counter() - started_s
    return Result(work.id, attempt, worker, outputs, metrics, computed_s, NOT_RECEIVED_S, None, get_report(metrics))


def _find_deferred(work: Work, result: Result) -> list[Ref]:
    """Return the outputs that leave this host only for a snapshot: the state of an inner or outer optimizer."""
    if ONLY_OUTPUTS in work.params:
        return []
    if work.kind == "aggregate":
        return [ref for name, ref in result.outputs.items() if name in ("optimizer", "mean")]
    plain = SENT_LATER not in work.params and RESIDUAL not in result.outputs and TRAINER not in work.params
    return [result.outputs["inner"]] if plain and "inner" in result.outputs else []


def _make_placeholders(work: Work, result: Result) -> Mapping[str, bytes]:
    """Return placeholders for outputs that stay on this worker.

    These are error-feedback residuals (as large as an uncompressed gradient), outputs sent later, and deferred outputs.
    """
    sent_later, deferred = SENT_LATER in work.params, _find_deferred(work, result)
    if ONLY_OUTPUTS in work.params or not (sent_later or deferred or RESIDUAL in result.outputs):
        return {}
    kept = [ref for name, ref in result.outputs.items() if sent_later or name in (RESIDUAL, "inner")]
    return dict.fromkeys([*kept, *deferred], _encode_placeholder())


@cache
def _encode_placeholder() -> bytes:
    from ripieno.trainers.tensors.safetensors_encoding import encode
    from ripieno.trainers.weights.worker_local_tensor_placeholder import make_remote_ref

    return b"".join(encode(make_remote_ref()))


def _delay_result(work: Work, result: Result, sleep_s: float, interrupted: Callable[[], bool]) -> Result:
    """Delay a result by `sleep_s`. If interrupted, cancel it unless the work allows partial results."""
    started_s = time.perf_counter()
    if not sleep(sleep_s, interrupted) and STOP_AFTER not in work.params:
        failure = Failure(Cause.CANCELLED, "cancelled during the artificial delay that simulates a slow worker")
        result = result._replace(outputs={}, metrics={}, failure=failure)
    return result._replace(computed_s=result.computed_s + time.perf_counter() - started_s)


def _make_failed_result(assignment: Assignment, failure: Failure, computed_s: float = 0.0) -> Result:
    work, worker, attempt = assignment
    return Result(work.id, attempt, worker, {}, {}, computed_s, NOT_RECEIVED_S, failure)


def prepare(
    training: TaskSettings,
    role: str,
    slow_factor: float = 1.0,
    secret: str = "",
    launched: WorkerSettings | None = None,
) -> MakeExecute:
    """Import torch and load the task before connecting, so that a joined worker is ready to compute.

    Args:
        slow_factor: Injected slowdown for multi-step work.
        secret: The run's secret, for a gang's remote hosts.
        launched: Settings of a worker that may join the collective exchange.
    """
    import torch

    from ripieno.orchestrator.engine.tensor_store.shared_memory_store import SharedValues
    from ripieno.orchestrator.runtime.workers.batch_measurement import measure_batches
    from ripieno.orchestrator.runtime.workers.multi_rank_worker import Gang, route_to_gang
    from ripieno.orchestrator.runtime.workers.work_item_execution import classify_error, make_executor, run_operation
    from ripieno.trainers.user_code_exit_guard import is_shutdown_request

    member_class, gang_member_class = map(resolve_name, (ALL_REDUCE_MEMBER, ALL_REDUCE_GANG_MEMBER))
    try:
        context = init_worker_context(training, role)
    except BaseException as error:
        if is_shutdown_request(error):
            raise
        failure = classify_error(error)
        return lambda session: _make_failing_executor(failure, session)

    if secret:
        context.frozen_cache.store.make_folder = cache(partial(join_scratch_folder, secret))

    def make(session: WorkerSession) -> Execute:
        slowdown = Slowdown(slow_factor, session.interrupted)
        values = SharedValues(session.folder)
        run = measure_batches(run_operation)
        single_rank = slowdown.wrap_executor(make_executor(values, replace(context, interrupted=slowdown.poll), run))
        gang = Gang(training, session.folder.path, slow_factor, session.interrupted, secret=secret)
        execute: Execute = route_to_gang(single_rank, gang.execute)
        if launched is None:
            return execute
        shared = values, execute, slow_factor, launched.extra_s
        if launched.gang:
            on_cpu = replace(context, device=torch.device("cpu"))  # the GPUs belong to the ranks
            member = gang_member_class(gang, session, launched.endpoint, on_cpu, *shared)
        else:
            member = member_class(session, launched.endpoint, context, *shared)
        wrapped: Callable[[Work], tuple[Mapping[str, Ref], Mapping[str, float]]] = member.execute
        return wrapped

    return make


def _make_failing_executor(failure: Failure, session: WorkerSession) -> Execute:
    """Fail every work item, control work included."""

    def fail_control_work(received: ReceivedWork) -> None:
        session.answer(
            received,
            result_to_proto(_make_failed_result(assignment_from_proto(received.assignment, session.worker), failure)),
        )

    session.on_control = fail_control_work

    def execute(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
        raise WorkFailed(failure)

    return execute
