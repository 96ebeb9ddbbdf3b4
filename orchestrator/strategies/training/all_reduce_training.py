"""Synchronous training in which workers hold replicas and exchange gradients by an all-reduce.

The engine sends only control work, one batch at a time, and each batch ends before the next begins:

    gradient ... quorum | reduce (all members) | commit | step (all members) | gradient ...

No member steps before all have the mean, so a failure during `reduce` costs only that attempt. Steps since the last
snapshot are logged. When no replica is left, as after a resume, the workers recompute them.

With `behaviors.grants_leases`, new steps are taken under leases instead; see `LeasedTraining`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from ripieno import behaviors
from ripieno.orchestrator.core.event_and_action_types import (
    CONTROL,
    EXPORT,
    JOIN,
    LEASE,
    RESIDENT,
    Cause,
    Counts,
    Failure,
    Json,
    Place,
    Ref,
    Row,
    Work,
    WorkerAvailability,
    WorkResult,
    is_resident,
    make_resident_ref,
)
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.strategies.training import step_replay_log, worker_requests
from ripieno.orchestrator.strategies.training.all_reduce_pending_gradients import ReplicaGradients
from ripieno.orchestrator.strategies.training.all_reduce_state import (
    UNKNOWN_CHECKSUM,
    Answer,
    Batch,
    Contribution,
    LoggedStep,
)
from ripieno.orchestrator.strategies.training.process_group_membership import ABSENT, FAILURES, Requests
from ripieno.orchestrator.strategies.training.training_state import Phase
from ripieno.orchestrator.strategies.worker_operation_request import WorkRequest

TRAINING = (Phase.GRADIENTS, Phase.AGGREGATE, Phase.EXPORT, Phase.JUDGEMENT)
BLOCKING = ("connect", "transfer", "measure_link", "reduce", LEASE)
"""Batches whose members wait for each other."""

BACKWARD_FAILURES = (Cause.USER_ERROR, Cause.NON_FINITE, Cause.OUT_OF_MEMORY, Cause.UNFIT, Cause.TIMEOUT)
"""Causes with which `reduce` fails when a member's backward pass failed after its gradient was counted."""

STEP_ERRORS = 3
"""Exceptions from the user's code in one step, after which the run ends."""

FIRST_TIMEOUT_S, MIN_TIMEOUT_S, TIMEOUT_FACTOR = 600.0, 20.0, 10.0


class CollectiveTraining(ReplicaGradients):
    """`SyncTraining` with the collective exchange. It uses the central exchange until it has a reason to switch.

    Invariant: blocks of data count as used only at the commit.
    Exact: with int32 on the wire, the bits depend on which gradients each step counts, not on which workers computed
        them.
    """

    def ask(self, idle: WorkerAvailability) -> Sequence[Work]:
        state = self.state
        if not state.exchange.path and state.phase is Phase.GRADIENTS and not state.blocks.in_flight:
            self._switch_if_useful(idle)
        if not self._active or state.phase not in TRAINING:
            return super().ask(idle)
        self._membership.drop_absent(idle)
        if state.phase is Phase.GRADIENTS:
            state.exchange.stalled = [name for name in state.exchange.stalled if name in idle.ready - idle.free.keys()]
        requests = [
            self._request_control(JOIN, worker, Counts.BACKGROUND, self._gang_params)
            for worker in self._membership.invite(idle)
        ]
        requests += self._abort() if state.exchange.batch else self._next_batch()
        if state.exchange.batch and state.exchange.batch.kind == "verify":
            return requests  # no new gradients, or they could delay work that waits for the check forever
        return [*requests, *super().ask(idle)]

    def tell(self, results: Sequence[WorkResult]) -> Sequence[Row]:
        exchange = self._exchange
        if not exchange.path:
            exchange.now_s = results[-1].result.received_s
            return super().tell(results)
        rows: list[Row] = []
        others: list[WorkResult] = []
        for completed in results:
            work, result, _ = completed
            exchange.now_s = max(exchange.now_s, result.received_s)
            if exchange.batch is not None and work.id in exchange.batch.in_flight:
                rows += self._take_answer(exchange.batch, completed)
            elif exchange.next_snapshot is not None and work.id in exchange.next_snapshot.in_flight:
                step_replay_log.take_shard(exchange, exchange.next_snapshot, completed, self.collective.snapshot_s)
                self.state.weights_changed |= exchange.alone
            elif work.kind == JOIN and self._active:
                self._membership.take_join(completed)
            elif work.counts not in CONTROL:
                others.append(step_replay_log.add_resident_outputs(completed))
        return [*rows, *super().tell(others)]

    @property
    def excluded_until_s(self) -> Mapping[str, float]:
        """The workers that do not count toward `min_workers`."""
        return self._exchange.members.excluded if behaviors.discounts_excluded_workers(self.settings.behavior) else {}

    def list_live_refs(self) -> Iterable[Ref]:
        return {
            *super().list_live_refs(),
            *(filter(None, self._exchange.refs()) if self.state.phase in TRAINING else ()),
        }

    # -- batches ----------------------------------------------------------------------------------------------------

    def _next_batch(self) -> list[Work]:
        """Request the next control batch needed to reach the next version of the weights."""
        state, exchange, membership = self.state, self._exchange, self._membership
        members = exchange.members
        reduced, exchange.reduced = exchange.reduced, False
        if reduced and members.hosts:
            return self._start("step", *step_replay_log.request_step(exchange))
        self._forget_lost_gradients()
        if not membership.list_holders():
            if members.joining:  # wait for them: one may still have the replica
                return []
            membership.admit()
        elif state.phase is Phase.EXPORT and self._replicas_are_current:
            return self._verify() or self._export_model()
        elif state.phase is not Phase.AGGREGATE:
            membership.admit()
        if not members.hosts:
            return []
        if not members.connected:
            return self._start("connect", membership.request_connect())
        if not membership.list_holders():
            return self._load()
        if requests := membership.request_transfer():
            return self._verify() or self._start("transfer", requests)
        if exchange.distributing:
            exchange.distributing, state.weights_changed = False, True
            return self._next_batch()
        if exchange.applied < len(exchange.log):
            step = exchange.log[exchange.applied]
            step.contributions = step.contributions or [
                Contribution(number, "", "gradient", params, has_inner=False)
                for number, params in enumerate(step.describe_gradients(state.blocks.per_epoch))
            ]
            if not all(contribution.worker for contribution in step.contributions):
                return self._recompute(step)
            dtype, skips_stalled = self.collective.dtype, self.collective.skips_stalled
            return self._start("reduce", step_replay_log.request_reduce(exchange, dtype, skips_stalled))
        snapshot_due = step_replay_log.is_snapshot_due(exchange, self.collective.snapshot_s)
        snapshot_due &= not (self._steps_in_place and exchange.requested)
        if snapshot_due and (checks := self._verify()):
            return checks
        return (self._take_snapshot() if snapshot_due else []) + (
            self._start("measure_link", membership.request_measurement()) if members.measurements_due else []
        )

    def _verify(self) -> list[Work]:
        """Request the checksums that the latest step did not wait for, before a replica is copied. Empty if none."""
        holders = self._membership.list_holders()
        if not self._exchange.unverified or len(holders) < 2:
            return []
        return self._start("verify", {worker: {} for worker in holders})

    def _request_control(
        self, kind: str, worker: str, counts: Counts, params: Mapping[str, Json] = {}, inputs: Mapping[str, Ref] = {}
    ) -> Work:
        exchange = self._exchange
        timeout_s = max(MIN_TIMEOUT_S, TIMEOUT_FACTOR * exchange.longest_s)
        if not exchange.exchange_s or kind not in BLOCKING:
            timeout_s = max(timeout_s, FIRST_TIMEOUT_S if kind != "connect" else FIRST_TIMEOUT_S / 10)
        params = {**params, "version": self._version, "timeout_s": timeout_s}
        # The member times out first; the pool's timeout kills a process that is stuck.
        return self._work(WorkRequest(kind, inputs, params, Place(worker), counts))._replace(timeout_s=2 * timeout_s)

    def _start(self, kind: str, requests: Requests, inputs: Mapping[str, Ref] = {}) -> list[Work]:
        counts = Counts.EXCHANGE if self.state.phase is Phase.AGGREGATE else Counts.BACKGROUND
        return self._open(
            kind, [self._request_control(kind, worker, counts, params, inputs) for worker, params in requests.items()]
        )

    def _open(self, kind: str, requests: list[Work]) -> list[Work]:
        self._exchange.batch = Batch(kind, self._exchange.now_s, {work.id: work.place.worker for work in requests})
        return requests

    def _abort(self) -> list[Work]:
        """Release the members that wait for a failed one; gloo does not notify all of them."""
        batch = self._exchange.batch
        if batch is None or not batch.failed or batch.aborted or batch.kind not in BLOCKING:
            return []
        batch.aborted = True
        return [self._request_control("abort", worker, Counts.BACKGROUND) for worker in batch.in_flight.values()]

    def _take_answer(self, batch: Batch, completed: WorkResult) -> Sequence[Row]:
        exchange, (work, result, _) = self._exchange, completed
        del batch.in_flight[work.id]
        if result.failure is not None:
            self._take_failure(batch, completed, result.failure)
        else:
            batch.answers.append(Answer(work.id, result.worker, dict(result.metrics)))
            self._take_success(completed)
        if batch.in_flight or not self._active:
            return ()
        exchange.batch = None
        answers = sorted(batch.answers, key=lambda answer: answer.work_id)
        if exchange.longest_s:
            exchange.longest_s = max(exchange.longest_s, exchange.now_s - batch.started_s)
        if batch.kind == "step":
            return self._take_step(answers)
        if batch.kind == EXPORT and not batch.failed:
            return self._after_step()
        if batch.failed:
            exchange.members.connected &= batch.kind not in BLOCKING
        elif batch.kind == "connect":
            self._membership.take_connect(answers)
        elif batch.kind == "measure_link":
            self._membership.take_measurement(answers)
        elif batch.kind == "verify":
            self._membership.check_before_commit(answers)
            exchange.unverified = False
        elif batch.kind == "reduce" and self._membership.check_before_commit(answers):
            self._take_mean(answers, exchange.now_s - batch.started_s)
        return ()

    def _take_success(self, completed: WorkResult) -> None:
        state, exchange, (work, result, _) = self.state, self._exchange, completed
        if work.kind == "load":
            exchange.weights, exchange.rest = make_resident_ref(work.id, "weights"), make_resident_ref(work.id, "state")
            exchange.gradient_bytes = result.metrics.get("gradient_bytes", 0.0)
        if work.kind == "load" or (work.kind == "transfer" and "from" in work.params):
            exchange.members.holders[result.worker] = None
            state.requested.pop(result.worker, None)
            state.weights_changed = True
        elif work.kind == EXPORT:
            for part, ref in result.outputs.items():
                if part.startswith("kept."):
                    state.kept[int(part.removeprefix("kept."))] = ref
                else:
                    setattr(state, part, ref)
        elif RESIDENT in work.params:
            step = exchange.log[exchange.applied]
            contribution = next(item for item in step.contributions if item.work_id == work.id)
            self._locate(contribution, completed)
            if step.params is None and all(gradient.work_id != contribution.id for gradient in state.gradients):
                (gradient,) = self._collect_gradients([step_replay_log.add_resident_outputs(completed)])
                state.gradients.append(replace(gradient, work_id=contribution.id))

    def _take_failure(self, batch: Batch, completed: WorkResult, failure: Failure) -> None:
        exchange, worker, first = self._exchange, completed.result.worker, not batch.failed
        batch.failed = True
        step = exchange.log[exchange.applied] if batch.kind == "reduce" else None
        from_worker = (
            [contribution for contribution in step.contributions if contribution.worker == worker]
            if step and step.params is None
            else []
        )
        if step and from_worker and failure.cause is Cause.TIMEOUT and "stall_s" in completed.work.params:
            self._skip_backward(step, from_worker[-1], failure)
            return
        if step and from_worker and failure.cause in BACKWARD_FAILURES:
            step.contributions.remove(from_worker[-1])  # only a member's last gradient is counted before it is finished
            self._blame(self.state.blocks.release(from_worker[-1].id), completed.result)
            if failure.cause is Cause.UNFIT:
                self._membership.warn(f"{worker}: {failure.message}")
            return
        if first and batch.kind == "step" and failure.cause is Cause.USER_ERROR:
            failed = exchange.log[exchange.applied]  # counted per step, since earlier ones succeed again after a reload
            failed.errors += 1
            self._check_step_errors(failed.errors, worker, failure)
        if failure.cause not in (Cause.CANCELLED, Cause.NETWORK):
            self._membership.drop_failed(worker, failure, stepping=batch.kind == "step")
        if failure.cause in ABSENT:
            exchange.failures = 0
        elif first:
            exchange.failures += 1
            problem = f"{batch.kind} failed {exchange.failures} times, last on {worker}: {failure.message}"
            if exchange.failures >= FAILURES and not self._refuse(problem, "Check the network between the workers"):
                raise RunFailed(
                    f"the all-reduce of gradients (collective exchange) cannot continue: {problem}",
                    traceback=failure.traceback,
                )

    def _check_step_errors(self, errors: int, worker: str, failure: Failure) -> None:
        if errors >= STEP_ERRORS:
            problem = f"the optimizer step failed {errors} times, last on {worker}: {failure.message}"
            raise RunFailed(problem, traceback=failure.traceback)

    def _skip_backward(self, step: LoggedStep, stalled: Contribution, failure: Failure) -> None:
        """Repeat the all-reduce without a counted gradient whose backward pass has stalled."""
        state, exchange = self.state, self._exchange
        self._membership.warn(f"{stalled.worker} is skipped in step {state.step + 1}: {failure.message}")
        exchange.failures = 0  # the other members' errors only follow from this one
        if self.collective.replaces_stalled:
            exchange.stalled.append(stalled.worker)
            stalled.worker = ""
            return
        step.contributions.remove(stalled)
        state.in_time.pop(stalled.worker, None)
        block = state.blocks.release(stalled.id)
        if self.settings.waits_for_retries:
            state.blocks.discarded[block] = stalled.id
        else:  # it is counted again only after a whole pass, in case the batch is the cause
            state.suspects[stalled.worker] = None

    # -- one step ---------------------------------------------------------------------------------------------------

    def _forget_lost_gradients(self) -> None:
        """Leave the uncommitted step's lost gradients out, unless its batch has to stay the same."""
        log = self._exchange.log
        if not log or log[-1].params is not None:
            return
        if self.settings.shared is None:
            log[-1].contributions = [contribution for contribution in log[-1].contributions if contribution.worker]
        if not log[-1].contributions:
            log.pop()
            self._abandon_round()

    def _recompute(self, step: LoggedStep) -> list[Work]:
        missing = [contribution for contribution in step.contributions if not contribution.worker]
        if any(contribution.has_inner and contribution.owner not in self._exchange.inner for contribution in missing):
            return self._load()  # an inner optimizer's state was lost: restart from the snapshot
        requests: list[Work] = []
        for contribution, worker, inner in step_replay_log.assign(
            self._exchange, missing, by_owner=self.settings.shared is None
        ):
            requests.append(
                self._bind_to_replica(
                    WorkRequest(contribution.kind, {}, contribution.params, Place(worker), Counts.ASIDE), inner
                )
            )
            contribution.work_id = requests[-1].id
        return self._open("recompute", requests)

    def _take_mean(self, answers: Sequence[Answer], duration_s: float) -> None:
        """Commit the step now that every member has the mean, unless the step is being recomputed."""
        state, exchange, settings = self.state, self._exchange, self.settings
        step, exchange.reduced = exchange.log[exchange.applied], True
        if step.params is not None:
            return
        metrics = {name: value for answer in answers for name, value in answer.metrics.items()}
        gradients = {gradient.work_id: gradient for gradient in state.gradients}
        state.gradients = [gradients[contribution.id] for contribution in step.contributions]
        for position, gradient in enumerate(state.gradients):
            gradient.norm2 = metrics.get(f"norm2.{position}", gradient.norm2)
        self._use_blocks()
        step.params = worker_requests.describe_replica_step(settings, state, self._lawa_due(step=state.step + 1))
        step.params["mean_norm2"] = metrics.get("mean_norm2")
        exchange.gradient_bytes = metrics.get("gradient_bytes", 0.0)
        exchange.backward_s = [value for name, value in metrics.items() if name.startswith("backward_s.")]
        self._membership.watch_links(duration_s)

    def _take_step(self, answers: Sequence[Answer]) -> Sequence[Row]:
        state, exchange = self.state, self._exchange
        step = exchange.log[exchange.applied]
        if not answers:
            exchange.members.holders.clear()
            return ()
        if (first := self._membership.check_replicas(answers)) is None:
            return ()
        exchange.weights, exchange.rest = (
            make_resident_ref(first.work_id, "weights"),
            make_resident_ref(first.work_id, "state"),
        )
        exchange.inner, exchange.applied, exchange.failures = (
            step_replay_log.find_inner_after(exchange),
            exchange.applied + 1,
            0,
        )
        exchange.unverified = bool(first.metrics.pop("unverified", False))
        exchange.requested.clear()
        for contribution in step.contributions:
            contribution.worker = ""
        earlier, step.checksum = step.checksum, first.metrics["checksum"]
        if earlier is not None:
            if earlier not in (step.checksum, UNKNOWN_CHECKSUM) and self.collective.exact:
                self._membership.warn(
                    "repeating earlier training steps gave different weights than the first time, so training is not "
                    "deterministic. "
                    "The run continues with the new weights"
                )
            state.weights_changed = True
            return ()
        metrics = step_replay_log.combine_statistics(first.metrics, [answer.metrics for answer in answers])
        row = self._advance(step.name_outputs(exchange.weights), metrics)
        forward_s = sum(contribution.computed_s for contribution in step.contributions) / len(step.contributions)
        decays = behaviors.decays_timeouts(self.settings.behavior)
        state.signals |= exchange.record_step(
            exchange.now_s - exchange.round_started_s,
            exchange.now_s - exchange.quorum_met_s,
            forward_s,
            exchange.backward_s,
            decays=decays,
        )
        return [row, *self._after_step()]

    # -- values for the engine --------------------------------------------------------------------------------------

    def save_worker_state(self) -> None:
        """Snapshot the replica after the step in progress."""
        self._exchange.snapshot_due_s = 0.0

    @property
    def is_saving_worker_state(self) -> bool:
        return self._active and not self._exchange.snapshot_due_s

    def _after_step(self) -> Sequence[Row]:
        if self._active and self._parts_to_export():
            self.state.phase = Phase.EXPORT
            return ()
        return super()._after_step()

    def _parts_to_export(self) -> list[str]:
        """Return the resident parts that a checkpoint, an evaluation or the end of training needs now."""
        state = self.state
        model = (
            ["average" if state.average else "weights"]
            if self._checkpoint_due or self._evaluations.is_validation_due
            else []
        )
        parts = ["weights", "optimizer", "average"] if self._evaluations.is_training_over else model
        kept = enumerate(state.kept if self._evaluations.is_training_over else ())  # for a run that continues this one
        refs = {part: getattr(state, part) for part in parts} | {f"kept.{number}": ref for number, ref in kept}
        return [part for part, ref in refs.items() if is_resident(ref)]

    def _export_model(self) -> list[Work]:
        exchange = self._exchange
        worker = self._membership.list_holders()[0]
        return self._start(EXPORT, {worker: {"parts": self._parts_to_export()}}, exchange.replica_inputs)

    def _load(self) -> list[Work]:
        """Load the snapshot on one member, which passes it to the others, and replay the log from its start."""
        exchange = self._exchange
        step_replay_log.rewind(exchange)
        params = {"optimizer": self.settings.step_optimizer} if exchange.alone else {}
        return self._start("load", {next(iter(exchange.members.hosts)): params}, exchange.snapshot.inputs)

    def _take_snapshot(self) -> list[Work]:
        """Request a snapshot: each member copies its shard and uploads it while training continues."""
        asked = []
        has_frozen = self.settings.started or self.settings.continues
        snapshot, requests = step_replay_log.begin_snapshot(self._exchange, has_frozen)
        for rank, (worker, params, inputs) in enumerate(requests):
            asked.append(self._request_control(EXPORT, worker, Counts.BACKGROUND, params, inputs))
            snapshot.in_flight[asked[-1].id] = rank
        return asked
