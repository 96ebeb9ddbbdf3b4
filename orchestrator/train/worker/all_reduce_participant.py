"""A worker as a member of the collective exchange: its replica and its control thread.

The main thread computes gradients while the control thread, or a lease's thread, reduces and steps. A late worker
therefore blocks no one, and its replica is never stale. The model's parameters are views of the replica, so a step
changes them under a late gradient, which is dropped anyway.

`Task.after_step` is the exception: it needs the model and the global RNGs, so the step waits for the main thread. A
dropped gradient is then interrupted at its next micro-batch.

A single worker on an accelerator has no peer to block, so its main thread runs the whole lease.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import cached_property, partial
from math import inf
from pathlib import Path
from queue import SimpleQueue
from threading import Event, RLock, Thread
from time import perf_counter, sleep
from typing import Any, TypeAlias

import msgspec
import torch

from ripieno.cluster.shared_memory import SharedMemoryFull
from ripieno.cluster.worker_connections import Address, SessionCredentials, WorkerSession
from ripieno.cluster.worker_connections.in_flight_request_tracking import ReceivedWork
from ripieno.orchestrator.engine.core.engine_interfaces import Values
from ripieno.orchestrator.engine.core.messages import (
    AUDIT,
    LARGE_REPLICA_BYTES,
    LEASE,
    RESIDENT,
    STOP_AFTER,
    Cause,
    Failure,
    Late,
    Ref,
    Result,
    Work,
    make_resident_ref,
)
from ripieno.orchestrator.engine.tensor_store.persistent_store import write_value
from ripieno.orchestrator.engine.worker_pools.executor_interface import Execute, WorkFailed
from ripieno.orchestrator.engine.worker_pools.export_storage import FOLDER
from ripieno.orchestrator.engine.worker_pools.protobuf_conversion import assignment_from_proto, result_to_proto
from ripieno.orchestrator.engine.worker_pools.worker_health_checks import HEARTBEATS_PER_LIMIT, get_silence_limit_s
from ripieno.orchestrator.runtime.workers import injected_slowdown
from ripieno.orchestrator.runtime.workers.batch_measurement import BatchMeter, measure_batches
from ripieno.orchestrator.runtime.workers.work_item_execution import classify_error, run_operation
from ripieno.orchestrator.train.strategy.all_reduce_state import UNKNOWN_CHECKSUM
from ripieno.orchestrator.train.strategy.balanced_dealing import Costs
from ripieno.orchestrator.train.strategy.lease_messages import CONNECTED, READS_LATE
from ripieno.orchestrator.train.worker.lease_execution import LeaseLoop, Operations
from ripieno.trainers import Context, Split, Tensors, run_kind
from ripieno.trainers.devices import occupy_stream, wait_for_event
from ripieno.trainers.distributed import TRAINER
from ripieno.trainers.errors import ExchangeAborted, Interrupted, OverlapUnsafe
from ripieno.trainers.gradient_exchange.backward_overlap import LocalGradient
from ripieno.trainers.gradient_exchange.gradient_averaging import MeanGradient, average
from ripieno.trainers.gradient_exchange.process_group import Group
from ripieno.trainers.gradient_exchange.quorum_all_reduce import MAX_SILENCE_S, Pass, QuorumAllReduce
from ripieno.trainers.gradient_exchange.rendezvous import (
    Mailbox,
    describe_machine,
    find_own_address,
    find_unreachable,
    open_stores,
)
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.operations.all_reduce_replica import Replica, StepParams, export
from ripieno.trainers.operations.batch_gradient import GradientParams
from ripieno.trainers.operations.gradient_for_all_reduce import stream_gradient
from ripieno.trainers.operations.single_worker_steps import SingleWorkerSteps
from ripieno.trainers.optimizing.functional_optimizer import Stepper, is_elementwise
from ripieno.trainers.optimizing.optimizer_construction import is_custom
from ripieno.trainers.tasks.sample_order import has_custom_order
from ripieno.trainers.tensors.allocator_tuning import release_freed_memory
from ripieno.trainers.user_code_exit_guard import intercept_exits, is_shutdown_request
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS
from ripieno.trainers.weights.weight_checksums import WeightChecksums

Metrics: TypeAlias = Mapping[str, float]
Outcome: TypeAlias = tuple[Mapping[str, Ref], Metrics]

ABORTED = Failure(Cause.CANCELLED, "the attempt was aborted")

BACKWARD_PER_FORWARD = 2.0
"""The usual ratio of their durations, for an injected slowdown on an accelerator."""

PER_STEP = ("reduce", "step")
"""Control work that waits for the device itself, as far as it has to."""


class Member:
    """Executes a session's control work on a separate thread.

    Args:
        session: The worker's session.
        endpoint: The engine's address and credentials.
        context: The worker's context. The replica is on its device.
        values: The session's value store.
        execute: Executes ordinary work, including local steps and gang gradients.
        slow_factor: Injected slowdown for a backward pass that continues after its result is sent.
        extra_s: Injected delay before a result, given the work item and its duration so far.
    """

    def __init__(
        self,
        session: WorkerSession,
        endpoint: SessionCredentials,
        context: Context,
        values: Values,
        execute: Execute,
        slow_factor: float,
        extra_s: Callable[[Work, float], float],
    ) -> None:
        self._session, self._endpoint, self._context, self._values = session, endpoint, context, values
        self._execute, self._slow_factor, self._extra_s = execute, slow_factor, extra_s
        self._replica: Replica | None = None
        self._version = -1
        self._stepper: Stepper | None = None  # of the latest step
        self._frozen: Tensors = {}  # frozen weights of the latest replica, kept so that no peer sends them again
        self._mean: MeanGradient | None = None
        self._mean_buffer: torch.Tensor | None = None  # reused for the next mean, to keep glibc's heap from growing
        self._gradients: dict[int, LocalGradient] = {}  # by work id, of the current version
        self._inner: dict[str, Tensors] = {}  # inner optimizer states by reference
        self._may_overlap = True
        self._sharing: FlatModel | None = None  # the model whose parameters are views of the replica
        self._using_model = RLock()  # guards the model and the global RNGs; with a step hook, both threads use them
        self._has_hook = context.task._defines_hook("after_step")
        self._stream: Any = None  # accelerator stream for control work, if there are peers
        self._stepped: Any = None  # an event on that stream, after the latest step's kernels
        self._group, self._generation, self._mailbox = Group(context.device), 0, Mailbox()
        self._address = ""
        self._leases: LeaseLoop | None = None  # of the current group
        self._pass: tuple[QuorumAllReduce, Pass] | None = None  # the leased gradient on the main thread
        self._queue: SimpleQueue[ReceivedWork] = SimpleQueue()
        self._wake = Event()  # a blocking operation has ended, or newer control work has come
        self._thread = Thread(target=self._serve, name="control", daemon=True)
        session.on_relay, session.on_control = self._mailbox.deliver, self._receive

    # -- the main thread --------------------------------------------------------------------------------------------

    def execute(self, work: Work) -> Outcome:
        """Execute a work item on the main thread, as an `Execute`. Resident outputs stay here and are not listed."""
        with self._using_model:
            return self._execute_locked(work)

    def _execute_locked(self, work: Work) -> Outcome:
        if self._stepped is not None:
            self._stepped.wait()
        if RESIDENT not in work.params:
            if self._sharing is not None:
                self._sharing.unshare()
                self._sharing = None
            return self._execute(work)
        options: Any = work.params[RESIDENT]
        if AUDIT in work.params:
            return self._audit(work, options["version"])
        gradients = self._gradients  # read first: a step replaces it before it changes the replica
        replica = self._require_replica(options["version"])
        weights = replica.weights
        gradient = gradients[work.id] = LocalGradient(
            len(self._context.model(_get_model_arguments(work)).layout.pieces)
        )
        gradient.dropped = gradients is not self._gradients
        try:
            if TRAINER in work.params:
                return {}, self._execute_on_values(work, weights, gradient, options.get("inner"))
            with intercept_exits(), self._finish_on_device():
                if STOP_AFTER in work.params:
                    return {}, self._take_local_steps(work, weights, gradient, options.get("inner"))
                overlap = options["overlap"] and self._may_overlap
                return {}, self._compute_gradient(work, weights, replica.checksums, gradient, overlap)
        except BaseException as error:
            if isinstance(error, SharedMemoryFull) or is_shutdown_request(error):
                raise
            self._may_overlap &= not isinstance(error, OverlapUnsafe)
            failure = classify_error(error)
            gradient.fail(WorkFailed(failure))  # not the raised one, whose traceback refers to the gradient
            raise WorkFailed(failure) from error

    @contextmanager
    def _finish_on_device(self) -> Iterator[None]:
        """End a pass only when its kernels have run. Until then, this worker is busy and its weights stay allocated."""
        try:
            yield
        finally:
            if self._stream is not None:
                wait_for_event(torch.accelerator.current_stream(self._context.device).record_event())

    def _post_pass(self, votes: QuorumAllReduce, work: Work, own: Pass) -> None:
        """Have the main thread compute a gradient of a lease."""

        def compute() -> Metrics:
            started_s, self._pass = perf_counter(), (votes, own)
            try:
                _, metrics = self.execute(work)
            finally:
                self._pass = None
            delay_s = 0.0 if own.streamed else self._extra_s(work, perf_counter() - started_s)
            return metrics if injected_slowdown.sleep(delay_s, self._session.interrupted) else {}

        def run() -> None:
            try:
                votes.run(own, compute)
            except (WorkFailed, SharedMemoryFull) as error:
                # `own` keeps the error for the lease's report. Its frames would keep the activations allocated.
                error.__traceback__ = error.__cause__ = error.__context__ = None

        self._session.post_job(run, lambda: own.dropped and work.late is Late.INTERRUPT)

    def _audit(self, work: Work, version: int) -> Outcome:
        """Run an audit as ordinary work on a copy of the weights, which leaves the replica alone."""
        ref = Ref(f"{work.id}.audited_{self._session.worker}")  # a host's workers share the values and the audit's id
        params = {key: value for key, value in work.params.items() if key != RESIDENT}
        self._values.put(ref, self._require_replica(version).weights)
        try:
            self._require_version(version)  # detect a step that changed the weights during the copy
            return Member.execute(self, work._replace(inputs={"weights": ref}, params=params))
        finally:
            self._values.release([ref])

    def _delays_step(self, gradient: LocalGradient) -> bool:
        """Return whether a step has to wait for this gradient, although it will not use it."""
        return self._has_hook and gradient.dropped

    def _is_interrupted(self, gradient: LocalGradient) -> bool:
        return self._delays_step(gradient) or self._session.interrupted()

    def _compute_gradient(
        self, work: Work, weights: Tensors, checksums: WeightChecksums, gradient: LocalGradient, overlap: bool
    ) -> Metrics:
        leased, started_s = self._pass, perf_counter()
        slowdown = injected_slowdown.Slowdown(self._slow_factor, lambda: gradient.dropped)
        meter = BatchMeter(self._context)
        division = self._context.division
        is_announced = False

        def announce(metrics: Metrics) -> None:
            nonlocal is_announced
            metrics, is_announced = meter.add_to(metrics) | division.metrics, True
            delay_s = self._extra_s(work, forward_s := perf_counter() - started_s)
            if not injected_slowdown.sleep(delay_s, partial(self._delays_step, gradient)):
                raise Interrupted(0, 1)
            if leased is None:
                self._answer(self._session.current, ({}, metrics), started_s)
            else:
                leased[0].announce(leased[1], metrics, gradient)
            extra_s = 0.0 if gradient.dropped else (self._slow_factor - 1) * BACKWARD_PER_FORWARD * forward_s
            if extra_s and not occupy_stream(context.device, extra_s):
                slowdown.start()

        context = replace(self._context, work_id=work.id, interrupted=partial(self._is_interrupted, gradient))
        request = msgspec.convert(work.params, GradientParams)
        self._sharing = context.model(request.model)
        compute = partial(
            stream_gradient,
            request,
            weights,
            context,
            gradient,
            announce if overlap else None,
            slowdown.poll,
            checksums,
        )
        _, metrics = division.run(work.params, lambda _: (None, compute()), lambda: not is_announced)
        return meter.add_to(metrics)

    def _take_local_steps(self, work: Work, weights: Tensors, gradient: LocalGradient, inner: str | None) -> Metrics:
        """Run local steps. The inner optimizer's state and the pseudo-gradient stay on the device."""
        inputs = {"weights": weights}
        if inner or "inner" in work.inputs:
            inputs["inner"] = self._inner[inner] if inner else self._values.get(work.inputs["inner"])
        slowdown = injected_slowdown.Slowdown(self._slow_factor, partial(self._is_interrupted, gradient))
        slowdown.start()
        context = replace(self._context, interrupted=slowdown.poll).for_work(work.id)
        outputs, metrics = measure_batches(run_operation)(work.kind, inputs, work.params, context)
        slowdown.poll()
        if self._delays_step(gradient):  # the engine has not asked for a partial result
            raise Interrupted(0, 1)
        settings: Any = work.params["optimizer"]
        state = outputs["inner"]
        if is_custom(settings):  # its state may share memory with the parameters
            state = {name: tensor.clone() for name, tensor in state.items()}
        self._inner[make_resident_ref(work.id, "inner")] = state
        gradient.finish_from(context.model(_get_model_arguments(work)).layout, outputs["gradient"])
        return metrics

    def _execute_on_values(self, work: Work, weights: Tensors, gradient: LocalGradient, inner: str | None) -> Metrics:
        """Run the ordinary operation through shared memory, which a gang's ranks can read."""
        local = {"weights": weights, **({"inner": self._inner[inner]} if inner else {})}
        refs = {name: Ref(f"{work.id}.local_{name}") for name in local}
        try:
            for name, value in local.items():
                self._values.put(refs[name], value)
            outputs, metrics = self._execute(work._replace(inputs={**work.inputs, **refs}))
        finally:
            self._values.release(refs.values())
        copies = {
            name: {key: item.clone() for key, item in self._values.get(ref).items()} for name, ref in outputs.items()
        }
        self._values.release(outputs.values())
        if "inner" in copies:
            self._inner[make_resident_ref(work.id, "inner")] = copies["inner"]
        gradient.finish_from(self._context.model(_get_model_arguments(work)).layout, copies["gradient"])
        return metrics

    # -- the control thread -----------------------------------------------------------------------------------------

    def _receive(self, received: ReceivedWork) -> None:
        self._queue.put(received)
        self._wake.set()
        if self._thread.ident is None:
            self._thread.start()

    def _serve(self) -> None:
        operations: Mapping[str, Callable[[Work, Any], Outcome]] = {
            "abort": lambda work, params: ({}, {}),  # its arrival has already aborted the previous operation
            "connect": self._connect,
            "export": self._export,
            "join": self._join,
            "load": self._load,
            "measure_link": self._measure_link,
            "reduce": self._reduce,
            "step": self._step,
            "transfer": self._transfer,
            "verify": self._verify,
        }
        while True:
            received, started_s = self._queue.get(), perf_counter()
            work = assignment_from_proto(received.assignment, self._session.worker).work
            try:
                if work.kind == LEASE:
                    metrics, failure, report = self._run_lease(received, work, work.params)
                    self._answer(received, ({}, metrics), started_s, failure, report)
                    continue
                with intercept_exits(), self._use_stream(wait=work.kind not in PER_STEP):
                    outcome: Outcome | Failure = operations[work.kind](work, work.params)
            except BaseException as error:  # the user's optimizer may raise anything
                outcome = _classify(error)
            if FOLDER in work.params and not isinstance(outcome, Failure):
                store = partial(self._write_export, received, Path(str(work.params[FOLDER])), outcome, started_s)
                Thread(target=store, name="store export", daemon=True).start()
            else:
                self._answer(received, outcome, started_s)

    def _write_export(self, received: ReceivedWork, folder: Path, outcome: Outcome, started_s: float) -> None:
        """Write an export to the run's storage while training continues. If that is not possible, upload it."""
        outputs, read = outcome[0], self._session.folder.read
        try:
            folder.mkdir(exist_ok=True)
            written = {name: write_value(folder, ref, read(ref)) for name, ref in outputs.items()}
        except OSError, KeyError:
            self._answer(received, outcome, started_s)
            return
        self._values.release(list(outputs.values()))
        self._values.trim()
        self._answer(received, ({}, {}), started_s, report=msgspec.msgpack.encode(written))

    def _answer(
        self,
        received: ReceivedWork,
        outcome: Outcome | Failure,
        started_s: float,
        failure: Failure | None = None,
        report: bytes = b"",
    ) -> None:
        attempt, worker, duration_s = received.assignment.attempt, self._session.worker, perf_counter() - started_s
        outputs, metrics, failure = ({}, {}, outcome) if isinstance(outcome, Failure) else (*outcome, failure)
        result = Result(attempt.work_id, attempt.attempt, worker, outputs, metrics, duration_s, 0.0, failure, report)
        self._session.answer(received, result_to_proto(result))

    def _run_lease(self, received: ReceivedWork, work: Work, params: Any) -> tuple[Metrics, Failure | None, bytes]:
        """Take a lease's steps, or only report the last ones. Steps before a failure still count."""
        leases = self._leases
        assert leases is not None
        if "reports" in params:
            return {}, None, leases.encode_report()

        def run(group: Group) -> None:
            with intercept_exits():
                leases.run()

        failure = None
        try:
            leases.prepare(work, partial(self._session.is_cancelled, received))
            self._require_version(params["version"])
            if READS_LATE in params and self._context.device.type != "cpu":
                self._run_alone(leases, _get_model_arguments(work))
            elif self._group.size == 1:
                run(self._group)
            else:
                self._block_on(run, params["timeout_s"], wait=False, since_s=lambda: leases.votes.voted_s)
        except BaseException as error:
            self._leave_group()
            failure = _classify(leases.close() or error)
        own_error = leases.finish()
        self._replace_replica(self._replica, self._version)  # drops the gradients of an open step
        own_failure = None if own_error is None else _classify(own_error)
        is_intact = failure is None and not (own_failure and own_failure.cause is Cause.BAD_REPLY)
        metrics = leases.metrics | ({CONNECTED: 1.0} if is_intact else {})
        report = leases.encode_report() if self._group.rank == 0 else b""
        return metrics, own_failure or failure, report

    def _run_alone(self, leases: LeaseLoop, model_arguments: Mapping[str, Any]) -> None:
        """Have the main thread take a lease's steps without waiting for the device, and watch it for a hang."""
        ended = Event()
        failures: list[Failure] = []

        def run() -> None:
            usual = leases.operations
            try:
                with self._using_model, intercept_exits():
                    self._sharing = self._context.model(model_arguments)
                    steps = SingleWorkerSteps(self._sharing, self._context)
                    leases.operations = self._make_late_operations(steps, leases.votes, usual)
                    leases.run()
            except BaseException as error:
                failures.append(_classify(error))
                if is_shutdown_request(error):
                    raise
            finally:
                leases.operations = usual
                ended.set()

        self._session.post_job(run, bool)
        while not ended.wait(MAX_SILENCE_S):
            leases.votes.time_running_pass()
        if failures:
            raise WorkFailed(failures[0])

    def _make_late_operations(self, steps: SingleWorkerSteps, votes: QuorumAllReduce, usual: Operations) -> Operations:
        division = self._context.division

        def start_gradient(work: Work) -> Metrics:
            started_s = perf_counter()
            meter = BatchMeter(self._context)
            request = msgspec.convert(work.params, GradientParams)
            weights = self._require_replica(self._version).weights
            try:
                _, metrics = division.run(work.params, lambda _: (None, steps.start_gradient(request, weights)))
            except BaseException as error:
                if is_shutdown_request(error):
                    raise
                raise WorkFailed(_classify(error)) from None
            injected_slowdown.sleep(self._extra_s(work, perf_counter() - started_s), bool)
            return meter.add_to(metrics)

        def compute(work: Work, own: Pass) -> None:
            try:
                votes.run(own, partial(start_gradient, work))
            except WorkFailed as error:  # `own` keeps it for the lease's report
                error.__traceback__ = error.__context__ = None

        def reduce(work: Work) -> Metrics:
            votes.group.require_open()  # a pass that ends after its time limit must leave the replica alone
            weights = self._require_replica(self._version).weights
            self._mean = steps.take_gradient(weights, {"norm2": 0.0, "checksum": UNKNOWN_CHECKSUM})
            return {"gradient_bytes": float(weights[PARAMETERS].nbytes)}

        def read_late(is_last: bool) -> Sequence[Metrics]:
            return steps.finish() if is_last else steps.take_metrics()

        return usual._replace(compute=compute, reduce=reduce, confirms=False, read_late=read_late)

    def _block_on(
        self,
        operation: Callable[[Group], Any],
        timeout_s: float,
        *,
        wait: bool = True,
        since_s: Callable[[], float] = float,
    ) -> Any:
        """Run an operation on the group in a thread that is abandoned on a timeout or when newer work arrives.

        The timeout runs from the start, or from `since_s()` if that is later.
        """
        group = self._group
        ended: list[Any] = []  # the result or a Failure; an exception's frames would keep the replica allocated

        def run() -> None:
            try:
                with self._use_stream(wait=wait):
                    result = operation(group)
                ended.append(result)
            except BaseException as error:
                ended.append(_classify(error))
            self._wake.set()

        Thread(target=run, name="exchange", daemon=True).start()
        started_s = perf_counter()
        while not ended and self._queue.empty() and (idle_s := perf_counter() - max(started_s, since_s())) < timeout_s:
            self._wake.wait(timeout_s - idle_s)
            self._wake.clear()
        late = ExchangeAborted(
            f"the other workers did not respond within {timeout_s:g} s; Ripieno retries a few times before giving up"
        )
        unfinished = _classify(late) if self._queue.empty() else ABORTED
        result = ended[0] if ended else unfinished
        if isinstance(result, Failure):
            self._leave_group()
            raise WorkFailed(result)
        return result

    def _leave_group(self) -> None:
        self._mailbox.discard_before(self._generation + 1)
        self._group.close()

    @contextmanager
    def _use_stream(self, *, wait: bool) -> Iterator[None]:
        """On an accelerator, keep this thread's kernels from queueing behind those of a late gradient."""
        device, stream = self._context.device, self._stream
        with nullcontext() if stream is None else torch.get_device_module(device).stream(stream):
            yield
            if wait and device.type != "cpu":
                torch.accelerator.current_stream(device).synchronize()

    def _require_version(self, version: int) -> None:
        if version < self._version:
            raise WorkFailed(
                Failure(
                    Cause.CANCELLED,
                    "the gradient is no longer needed, because the weights were updated after it was requested; "
                    "no action is needed",
                )
            )
        if version > self._version:
            raise WorkFailed(
                Failure(
                    Cause.BAD_REPLY,
                    f"{self._session.worker} has no copy of the weights of step {version}; Ripieno retries a few times "
                    "before giving up",
                )
            )

    def _require_replica(self, version: int) -> Replica:
        replica = self._replica
        self._require_version(version if replica else self._version + 1)
        assert replica is not None
        return replica

    def _replace_replica(self, replica: Replica | None, version: int) -> None:
        gradients, self._gradients, self._mean = self._gradients, {}, None
        self._replica, self._version = replica, version
        if replica is None and self._stepper is not None:
            self._stepper.unbind()
        for gradient in list(gradients.values()):
            gradient.dropped = True

    def _join(self, work: Work, params: Any) -> Outcome:
        if not self._address:
            self._address = find_own_address(Address.from_text(self._endpoint.address or "127.0.0.1:0").host)
            Thread(target=self._send_heartbeats, name="heartbeats", daemon=True).start()
        return {}, {**describe_machine(self._context.device), LEASE: 1.0}

    def _send_heartbeats(self) -> None:
        while True:
            self._session.send_heartbeat()
            sleep(get_silence_limit_s(self._endpoint.heartbeat_s) / HEARTBEATS_PER_LIMIT)

    def _connect(self, work: Work, params: Any) -> Outcome:
        members, self._generation = params["members"], params["generation"]
        self._mailbox.discard_before(self._generation)
        self._group.close()
        self._group, self._mean = Group(self._context.device), None
        rank, size = members.index(self._session.worker), len(members)
        gathered, relayed = open_stores(self._mailbox, self._generation, self._session.relay, members, rank)
        self._leases = self._make_lease_loop(self._group)
        if self._context.device.type != "cpu":
            self._switch_stream(self._exchange_stream if size > 1 else None)

        def connect(group: Group) -> list[tuple[int, int]]:
            unreachable = find_unreachable(gathered, rank, size, self._address) if size > 1 else []
            if not unreachable:
                group.connect(gathered, rank, size, self._address, relayed)
            return unreachable

        unreachable = self._block_on(connect, params["timeout_s"])
        return {}, {f"unreachable.{source}.{target}": 1.0 for source, target in unreachable if rank == 0}

    @cached_property
    def _exchange_stream(self) -> Any:
        """One stream for all groups, because torch caches memory per stream. An abort unblocks it."""
        return torch.get_device_module(self._context.device).Stream(priority=-1)

    def _switch_stream(self, stream: Any) -> None:
        """Hand the replica to another stream; None is the default stream."""
        if stream is not self._stream and self._replica is not None:
            default = torch.get_device_module(self._context.device).default_stream()
            self._replica.record_stream(default if stream is None else stream)
        self._stream = stream  # `_serve` waits for the previous one before the next control work

    def _make_lease_loop(self, group: Group) -> LeaseLoop:
        votes = QuorumAllReduce(group, self._leases.votes if self._leases else None)
        operations = Operations(
            compute=partial(self._post_pass, votes),
            reduce=lambda work: self._reduce(work, work.params, group)[1],
            step=lambda work: self._step(work, work.params)[1],
            costs=self._compute_costs,
            confirms=self._context.device.type != "cpu",
        )
        return LeaseLoop(votes, operations)

    def _compute_costs(self, work: Work) -> Costs | None:
        uses_rngs = has_custom_order(self._context.task, self._context.dataset(Split.TRAIN))
        with self._using_model if uses_rngs else nullcontext():  # the lock waits for a stalled gradient
            outputs, _ = run_kind(work.kind, {}, work.params, self._context)
        return outputs["costs"]["blocks"].numpy() if outputs else None

    def _load(self, work: Work, params: Any) -> Outcome:
        self._replace_replica(None, -1)
        self._frozen = {}
        inputs = {name: self._values.get(ref) for name, ref in work.inputs.items()}
        replica = Replica.load(inputs, self._context.device)
        if "optimizer" in params:
            model = self._context.model(_get_model_arguments(work))
            if is_elementwise(model.layout, params["optimizer"]):  # its results do not depend on memory alignment
                replica.parts["weights"] = model.align(replica.weights)
        self._replace_replica(replica, params["version"])
        self._frozen = replica.frozen
        return {}, {"gradient_bytes": float(replica.weights[PARAMETERS].nbytes)}

    def _transfer(self, work: Work, params: Any) -> Outcome:
        if "to" in params:
            replica = self._require_replica(params["version"])
            self._block_on(partial(replica.send, rank=params["to"]), params["timeout_s"])
        else:
            self._replace_replica(None, -1)
            receive = partial(Replica.receive, rank=params["from"], frozen=self._frozen)
            replica = self._block_on(receive, params["timeout_s"])
            self._replace_replica(replica, params["version"])
            self._frozen = replica.frozen
        return {}, {}

    def _verify(self, work: Work, params: Any) -> Outcome:
        return {}, {"checksum": float(self._require_replica(params["version"]).checksum())}

    def _measure_link(self, work: Work, params: Any) -> Outcome:
        ring, first = (params["from"], params["to"], params["bytes"]), params.get("receives_first", False)
        rate = self._block_on(lambda group: group.measure_rate(*ring, receives_first=first), params["timeout_s"])
        return {}, {"bytes_per_s": rate}

    def _reduce(self, work: Work, params: Any, leased: Group | None = None) -> Outcome:
        """Average the gradients. With `leased`, the caller is that group's thread, which may have been abandoned."""
        if leased is not None:
            leased.require_open()
        replica, self._mean = self._require_replica(params["version"]), None
        weights = replica.weights
        if any(work_id not in self._gradients for _, work_id in params["own"]):
            raise WorkFailed(
                Failure(
                    Cause.BAD_REPLY,
                    f"{self._session.worker} no longer has the gradient that it must contribute to this all-reduce; "
                    "Ripieno retries a few times before giving up",
                )
            )
        gradients = {position: self._gradients[work_id] for position, work_id in params["own"]}
        for gradient in list(self._gradients.values()):
            gradient.dropped |= gradient not in gradients.values()
            # expire before the peers do, to identify the slow worker
            gradient.timeout_s = min(params["timeout_s"] / 2, params.get("stall_s", inf))
        layout, samples = self._context.model(_get_model_arguments(work)).layout, params["samples"]
        reduce = partial(average, layout, weights, gradients, params["weights"], samples, wire_dtype=params["dtype"])
        reduce, self._mean_buffer = partial(reduce, out=self._mean_buffer), None
        if self._context.device.type != "cpu":
            reduce = partial(reduce, measure=partial(replica.measure, has_pass=bool(gradients)))
        if leased is None and self._group.size > 1:
            mean = self._block_on(reduce, params["timeout_s"], wait=False)
        else:
            mean = reduce(leased or self._group)
        if leased is not None:
            leased.require_open()
        self._mean = mean
        metrics = {
            f"{name}.{i}": value for i, gradient in gradients.items() for name, value in gradient.metrics.items()
        }
        metrics |= {name: value for name, value in mean.measured.items() if name in ("checksum", "copied")}
        return {}, {**metrics, "gradient_bytes": float(weights[PARAMETERS].nbytes)}

    def _step(self, work: Work, params: Any) -> Outcome:
        replica, mean = self._require_replica(params["version"]), self._mean
        if mean is None:
            raise WorkFailed(
                Failure(
                    Cause.BAD_REPLY,
                    f"{self._session.worker} does not have the averaged gradient that the optimizer step needs; "
                    "Ripieno retries a few times before giving up",
                )
            )
        self._replace_replica(replica, self._version + 1)
        if replica.weights[PARAMETERS].nbytes >= LARGE_REPLICA_BYTES:
            self._values.trim()  # the engine releases what the replica was loaded from
        for ref in self._inner.keys() - set(params["inner"]):
            del self._inner[ref]
        try:
            request = msgspec.convert(params, StepParams)
            stepper = self._stepper = self._context.stepper(request.model, request.optimizer)
            with self._take_model() if self._has_hook else nullcontext():
                metrics = replica.step(mean, request, stepper, self._context)
                self._stepped = None if self._stream is None else self._stream.record_event()
            if mean.gradient.is_cpu and not (self._has_hook or is_custom(params["optimizer"])):  # they may keep views
                self._mean_buffer = mean.gradient
            return {}, metrics
        except BaseException:
            self._replace_replica(None, -1)  # the replica is partly updated
            raise

    @contextmanager
    def _take_model(self) -> Iterator[None]:
        """Wait until a late pass no longer uses the model, on the main thread and on the device."""
        with self._using_model:
            if self._stream is not None:
                self._stream.wait_stream(torch.get_device_module(self._context.device).default_stream())
            yield

    def _export(self, work: Work, params: Any) -> Outcome:
        outputs = export(self._require_replica(params["version"]), params)
        outputs |= {name: self._inner[ref] for name, ref in params.get("inner", {}).items()}
        refs = {name: Ref(f"{work.id}.{name}") for name in outputs}
        self._mean_buffer = None
        release_freed_memory()  # free memory for the copy
        self._values.trim()
        for name, value in outputs.items():
            self._values.put(refs[name], value)
        return refs, {}


def _classify(error: BaseException) -> Failure:
    return Failure(Cause.NO_ROOM, str(error)) if isinstance(error, SharedMemoryFull) else classify_error(error)


def _get_model_arguments(work: Work) -> Mapping[str, Any]:
    arguments: Any = work.params["model"]
    return dict(arguments)
