"""The replicas of an all-reduce, as the engine sees them: it forms the group, and loads, copies and saves the weights.

Steps since the last snapshot are logged. When no replica is left, as after a resume, the members repeat them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.core.messages import (
    EXPORT,
    JOIN,
    REMOTE,
    RESIDENT,
    Counts,
    Ref,
    Row,
    Work,
    WorkerAvailability,
    WorkResult,
    is_resident,
    make_resident_ref,
)
from ripieno.orchestrator.train.strategy import step_replay_log, worker_requests
from ripieno.orchestrator.train.strategy.all_reduce_state import BLOCKING, Answer, Batch, Snapshot
from ripieno.orchestrator.train.strategy.control_batches import ControlBatches
from ripieno.orchestrator.train.strategy.logged_steps import LoggedSteps
from ripieno.orchestrator.train.strategy.sync_training_settings import Collective
from ripieno.orchestrator.train.strategy.training_progress import Progress
from ripieno.orchestrator.train.strategy.training_state import Phase

TRAINING = (Phase.GRADIENTS, Phase.AGGREGATE, Phase.EXPORT, Phase.JUDGEMENT)


class Replicas:
    """Keeps a current replica on every member. A run uses the central exchange until it has a reason to switch.

    Exact: with int32 on the wire, the bits depend on which gradients each step counts, not on which workers computed
        them.
    """

    def __init__(self, progress: Progress, collective: Collective) -> None:
        self._progress = progress
        self._collective = collective
        self.control = ControlBatches(progress, collective)
        self.logged_steps = LoggedSteps(progress, self.control)

    @property
    def are_training(self) -> bool:
        return self.control.exchange.is_active and self._progress.state.phase in TRAINING

    @property
    def are_leased(self) -> bool:
        """True if new steps are taken under leases. Local SGD and a supernet search need the engine in each round."""
        exchange = self.control.exchange
        progress = self._progress
        return (
            exchange.is_active
            and exchange.lease.supported
            and not (progress.settings.local or progress.extend_gradient)
        )

    @property
    def may_compute(self) -> bool:
        """A single CPU worker waits for its snapshot, whose copy then takes the memory of the activations."""
        exchange = self.control.exchange
        waits = exchange.alone and not self._progress.settings.on_workers and exchange.next_snapshot is not None
        return exchange.is_current and not waits

    def list_live_refs(self) -> Iterable[Ref]:
        return filter(None, self.control.exchange.refs()) if self._progress.state.phase in TRAINING else ()

    # -- the switch from the central exchange -------------------------------------------------------------------------

    def take_init(self, completed: WorkResult) -> None:
        is_large = completed.result.metrics.get("parameters", 0) >= self._collective.in_place_parameters
        self.control.exchange.alone = self._progress.settings.single_worker and (self._collective.always or is_large)

    def switch_if_useful(self, idle: WorkerAvailability) -> None:
        """Switch to the all-reduce if it is due. That happens between rounds, when the engine has the whole state."""
        state = self._progress.state
        exchange = state.exchange
        if exchange.path or state.phase is not Phase.GRADIENTS or state.blocks.in_flight:
            return
        remote = (REMOTE in idle.joined[worker].labels for worker in idle.free)
        if not (self._collective.always or exchange.alone or any(remote)):
            return
        parts = {"weights": state.weights, "optimizer": state.optimizer, "average": state.average}
        parts |= {f"kept.{number}": ref for number, ref in enumerate(state.kept)}
        exchange.path = "collective"
        exchange.snapshot = Snapshot({name: ref for name, ref in parts.items() if ref})
        exchange.snapshot_due_s = exchange.now_s + (self._collective.snapshot_s or step_replay_log.SNAPSHOT_S)
        state.inner.clear()

    # -- requests -----------------------------------------------------------------------------------------------------

    def invite(self, idle: WorkerAvailability) -> list[Work]:
        """Drop the members that have left, and ask the other workers to join."""
        exchange = self.control.exchange
        membership = self.control.membership
        membership.drop_absent(idle)
        if self._progress.state.phase is Phase.GRADIENTS:
            exchange.stalled = [name for name in exchange.stalled if name in idle.ready - idle.free.keys()]
        params = worker_requests.describe_gang(self._progress.settings)
        return [self.control.request(JOIN, worker, Counts.BACKGROUND, params) for worker in membership.invite(idle)]

    def request_batch(self) -> list[Work]:
        """Request the next control batch that is needed to reach the next version of the weights."""
        state = self._progress.state
        exchange = state.exchange
        members = exchange.members
        control = self.control
        membership = control.membership
        is_reduced = exchange.reduced
        exchange.reduced = False
        if is_reduced and members.hosts:
            return control.start("step", *step_replay_log.request_step(exchange))
        self.logged_steps.forget_lost_gradients()
        if not membership.list_holders():
            if members.joining:  # wait for them: one may still have the replica
                return []
            membership.admit()
        elif state.phase is Phase.EXPORT and exchange.is_current:
            return self.verify() or self._export()
        elif state.phase is not Phase.AGGREGATE:
            membership.admit()
        if not members.hosts:
            return []
        if not members.connected:
            return control.start("connect", membership.request_connect())
        if not membership.list_holders():
            return self._load()
        if requests := membership.request_transfer():
            return self.verify() or control.start("transfer", requests)
        if exchange.distributing:
            exchange.distributing = False
            state.weights_changed = True
            return self.request_batch()
        if exchange.applied < len(exchange.log):
            works = self.logged_steps.request_sum()
            return self._load() if works is None else works
        return self._request_maintenance()

    def verify(self) -> list[Work]:
        """Request the checksums that the latest step did not wait for, before a replica is copied. Empty if none."""
        holders = self.control.membership.list_holders()
        if not self.control.exchange.unverified or len(holders) < 2:
            return []
        return self.control.start("verify", {worker: {} for worker in holders})

    def _load(self) -> list[Work]:
        """Load the snapshot on one member, which passes it to the others, and repeat the log from its start."""
        exchange = self.control.exchange
        step_replay_log.rewind(exchange)
        params = {"optimizer": self._progress.settings.step_optimizer} if exchange.alone else {}
        return self.control.start("load", {next(iter(exchange.members.hosts)): params}, exchange.snapshot.inputs)

    def _request_maintenance(self) -> list[Work]:
        """Request a snapshot and a measurement of the links, if they are due."""
        control = self.control
        exchange = control.exchange
        works: list[Work] = []
        is_busy = control.steps_in_place and exchange.requested
        if step_replay_log.is_snapshot_due(exchange, self._collective.snapshot_s) and not is_busy:
            if checks := self.verify():
                return checks
            works += self._take_snapshot()
        if exchange.members.measurements_due:
            works += control.start("measure_link", control.membership.request_measurement())
        return works

    # -- answers ------------------------------------------------------------------------------------------------------

    def take_answer(self, batch: Batch, completed: WorkResult) -> Sequence[Row]:
        """Take a result of the open batch, and close the batch with its last one."""
        exchange = self.control.exchange
        work, result, _ = completed
        del batch.in_flight[work.id]
        if result.failure is not None:
            self.logged_steps.take_failure(batch, completed, result.failure)
        else:
            batch.answers.append(Answer(work.id, result.worker, dict(result.metrics)))
            self._take_success(completed)
        if batch.in_flight or not self.control.exchange.is_active:  # a failure may have ended the all-reduce
            return ()
        exchange.batch = None
        if exchange.longest_s:
            exchange.longest_s = max(exchange.longest_s, exchange.now_s - batch.started_s)
        return self._close_batch(batch)

    def _take_success(self, completed: WorkResult) -> None:
        state = self._progress.state
        exchange = state.exchange
        work, result, _ = completed
        if work.kind == "load":
            exchange.weights = make_resident_ref(work.id, "weights")
            exchange.rest = make_resident_ref(work.id, "state")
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
            self.logged_steps.take_gradient(completed)

    def _close_batch(self, batch: Batch) -> Sequence[Row]:
        exchange = self.control.exchange
        membership = self.control.membership
        answers = sorted(batch.answers, key=lambda answer: answer.work_id)
        if batch.kind == "step":
            row = self.logged_steps.take_step(answers)
            return () if row is None else [row, *self.finish_step()]
        if batch.failed:
            exchange.members.connected &= batch.kind not in BLOCKING
        elif batch.kind == EXPORT:
            return self.finish_step()
        elif batch.kind == "connect":
            exchange.members.connect_s = max(exchange.members.connect_s, exchange.now_s - batch.started_s)
            membership.take_connect(answers)
        elif batch.kind == "measure_link":
            membership.take_measurement(answers)
        elif batch.kind == "verify":
            membership.check_before_commit(answers)
            exchange.unverified = False
        elif batch.kind == "reduce" and membership.check_before_commit(answers):
            self.logged_steps.take_mean(answers, exchange.now_s - batch.started_s)
        return ()

    def take_background(self, completed: WorkResult) -> None:
        """Take the result of control work that belongs to no batch, unless it is the upload of a checkpoint."""
        state = self._progress.state
        exchange = state.exchange
        if exchange.next_snapshot is not None and completed.work.id in exchange.next_snapshot.in_flight:
            step_replay_log.take_shard(exchange, exchange.next_snapshot, completed, self._collective.snapshot_s)
            state.weights_changed |= exchange.alone
        elif completed.work.kind == JOIN and exchange.is_active:
            self.control.membership.take_join(completed)

    # -- values for the engine ----------------------------------------------------------------------------------------

    def finish_step(self) -> Sequence[Row]:
        """Go on after a new step. If the engine needs the weights, it first has them exported."""
        if self._list_parts_to_export():
            self._progress.state.phase = Phase.EXPORT
            return ()
        return self._progress.begin_next_round()

    def _list_parts_to_export(self) -> list[str]:
        """Return the resident parts that a checkpoint, an evaluation or the end of training needs now."""
        progress = self._progress
        state = progress.state
        refs: dict[str, Ref] = {}
        if progress.evaluations.is_training_over:
            refs = {"weights": state.weights, "optimizer": state.optimizer, "average": state.average}
            refs |= {f"kept.{number}": ref for number, ref in enumerate(state.kept)}  # for a run that continues
        elif progress.is_checkpoint_due or progress.evaluations.is_validation_due:
            refs = {"average" if state.average else "weights": state.current}
        return [part for part, ref in refs.items() if is_resident(ref)]

    def _export(self) -> list[Work]:
        """Export the model. Leases continue while a checkpoint is uploaded, unless its weights are needed for more."""
        progress = self._progress
        state = progress.state
        exchange = state.exchange
        lease = exchange.lease
        if lease.checkpoints:  # one upload at a time
            return []
        is_retry = lease.lost_checkpoint
        lease.lost_checkpoint = False
        worker = self.control.membership.list_holders()[0]
        params = {"parts": self._list_parts_to_export()}
        is_only_checkpoint = progress.is_checkpoint_due and not progress.is_evaluation_due
        if not (self.are_leased and is_only_checkpoint) or is_retry or exchange.alone:
            return self.control.start(EXPORT, {worker: params}, exchange.replica_inputs)
        work = self.control.request(EXPORT, worker, Counts.BACKGROUND, params, exchange.replica_inputs)
        lease.checkpoints[work.id] = state.step
        state.checkpointed += 1
        progress.publish()
        return [work, *self.request_batch()]

    def take_upload(self, completed: WorkResult) -> None:
        """Keep the checkpoint that this result has uploaded, if it is one. A lost one is replaced by the next step."""
        state = self._progress.state
        lease = state.exchange.lease
        result = completed.result
        step = lease.checkpoints.pop(completed.work.id, 0)
        if not step:
            return
        if result.failure is not None:
            state.exchange.warn(
                Warn.RECOVERED.text(
                    f"the checkpoint of step {step} is replaced by a later one: {result.failure.message}"
                )
            )
            state.checkpointed -= 1
            lease.lost_checkpoint = True
        for weights in result.outputs.values():
            self._progress.keep_checkpoint(step, weights)

    def request_snapshot(self) -> None:
        """Snapshot the replica after the step in progress."""
        self.control.exchange.snapshot_due_s = 0.0

    @property
    def is_snapshot_requested(self) -> bool:
        """True from `request_snapshot` until that snapshot is complete."""
        return self.control.exchange.is_active and not self.control.exchange.snapshot_due_s

    def _take_snapshot(self) -> list[Work]:
        """Request a snapshot: each member copies its shard and uploads it while training continues."""
        settings = self._progress.settings
        snapshot, requests = step_replay_log.begin_snapshot(
            self.control.exchange, settings.started or settings.continues
        )
        works = []
        for rank, (worker, params, inputs) in enumerate(requests):
            works.append(self.control.request(EXPORT, worker, Counts.BACKGROUND, params, inputs))
            snapshot.in_flight[works[-1].id] = rank
        return works
