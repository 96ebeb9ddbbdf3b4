"""The execution of a step of the log, by one batch of control work after the other:

    recompute (if gradients are missing) | reduce (all members) | commit | step (all members)

It repeats the committed steps after all replicas were lost, and takes the new ones of `PerStepRounds`. No member steps
before all have the mean, so a failure during `reduce` costs only that attempt.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from ripieno._shared.pass_sizes import PASS_SIZES
from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.core.messages import (
    Cause,
    Counts,
    Failure,
    Place,
    Row,
    Work,
    WorkResult,
    make_resident_ref,
)
from ripieno.orchestrator.runtime.strategy.worker_operation_request import WorkRequest
from ripieno.orchestrator.train.strategy import step_replay_log, worker_requests
from ripieno.orchestrator.train.strategy.all_reduce_state import (
    UNKNOWN_CHECKSUM,
    Answer,
    Batch,
    Contribution,
    LoggedStep,
)
from ripieno.orchestrator.train.strategy.control_batches import ControlBatches, check_step_errors
from ripieno.orchestrator.train.strategy.training_progress import Progress

BACKWARD_FAILURES = (Cause.USER_ERROR, Cause.NON_FINITE, Cause.OUT_OF_MEMORY, Cause.UNFIT, Cause.TIMEOUT)
"""Causes with which `reduce` fails when a member's backward pass failed after its gradient was counted."""


class LoggedSteps:
    """Takes the step `exchange.log[exchange.applied]`.

    Invariant: blocks of data count as used only at the commit.
    """

    def __init__(self, progress: Progress, control: ControlBatches) -> None:
        self._progress = progress
        self._control = control

    @property
    def _step(self) -> LoggedStep:
        exchange = self._control.exchange
        return exchange.log[exchange.applied]

    # -- the gradients ------------------------------------------------------------------------------------------------

    def forget_lost_gradients(self) -> None:
        """Leave the uncommitted step's lost gradients out, unless its batch has to stay the same."""
        log = self._control.exchange.log
        if not log or log[-1].params is not None:
            return
        if self._progress.settings.shared is None:
            log[-1].contributions = [contribution for contribution in log[-1].contributions if contribution.worker]
        if not log[-1].contributions:
            log.pop()
            self.abandon_round()

    def abandon_round(self) -> None:
        """Restart a round that has no gradient left, releasing all its blocks."""
        state = self._progress.state
        for work_id in list(state.blocks.in_flight):
            state.blocks.release(work_id)
        state.gradients = []
        state.exchange.lost = []
        self._progress.publish()

    def request_sum(self) -> list[Work] | None:
        """Request the step's missing gradients, or else its sum. None: an inner optimizer's state is lost."""
        control = self._control
        exchange = control.exchange
        step = self._step
        step.contributions = step.contributions or [
            Contribution(number, "", "gradient", params, has_inner=False)
            for number, params in enumerate(step.describe_gradients(self._progress.state.blocks.per_epoch))
        ]
        missing = [contribution for contribution in step.contributions if not contribution.worker]
        if not missing:
            collective = control.collective
            return control.start(
                "reduce", step_replay_log.request_reduce(exchange, collective.dtype, collective.skips_stalled)
            )
        if any(contribution.has_inner and contribution.owner not in exchange.inner for contribution in missing):
            return None
        works: list[Work] = []
        by_owner = self._progress.settings.shared is None
        is_pinned = step.params is not None
        for contribution, worker, inner in step_replay_log.assign(exchange, missing, by_owner=by_owner):
            params = {PASS_SIZES: {}, **contribution.params} if is_pinned else contribution.params
            request = WorkRequest(contribution.kind, {}, params, Place(worker), Counts.ASIDE)
            works.append(control.bind_to_replica(request, inner))
            contribution.work_id = works[-1].id
        return control.open("recompute", works)

    def take_gradient(self, completed: WorkResult) -> None:
        """Take a gradient that was computed again."""
        state = self._progress.state
        step = self._step
        contribution = next(item for item in step.contributions if item.work_id == completed.work.id)
        step_replay_log.locate(state.exchange, contribution, completed)
        if step.params is None and all(gradient.work_id != contribution.id for gradient in state.gradients):
            (gradient,) = self._progress.collect_gradients([step_replay_log.add_resident_outputs(completed)])
            state.gradients.append(replace(gradient, work_id=contribution.id))

    # -- failures -----------------------------------------------------------------------------------------------------

    def take_failure(self, batch: Batch, completed: WorkResult, failure: Failure) -> None:
        """Take the failure of any work in a batch. Raises RunFailed."""
        worker = completed.result.worker
        if batch.kind == "reduce" and self._leave_out_backward(completed, failure):
            batch.failed = True
            return
        if batch.kind == "step" and not batch.failed and failure.cause is Cause.USER_ERROR:
            self._step.errors += 1  # counted per step, since earlier ones succeed again after a reload
            check_step_errors(self._step.errors, worker, failure)
        self._control.take_failure(batch, worker, failure)

    def _leave_out_backward(self, completed: WorkResult, failure: Failure) -> bool:
        """Return True if the sum has failed on a new gradient's backward pass. It is then repeated without that."""
        state = self._progress.state
        step = self._step
        worker = completed.result.worker
        own = [contribution for contribution in step.contributions if contribution.worker == worker]
        if step.params is not None or not own or failure.cause not in BACKWARD_FAILURES:
            return False
        last = own[-1]  # only a member's last gradient is counted before it is finished
        if failure.cause is Cause.TIMEOUT and "stall_s" in completed.work.params:
            self._skip_stalled(last, failure)
            return True
        step.contributions.remove(last)
        self._progress.dealer.blame(state.blocks.release(last.id), completed.result)
        if failure.cause is Cause.UNFIT:
            state.exchange.warn(Warn.RECOVERED.text(f"{worker}: {failure.message}"))
        return True

    def _skip_stalled(self, stalled: Contribution, failure: Failure) -> None:
        state = self._progress.state
        exchange = state.exchange
        exchange.warn(Warn.RECOVERED.text(f"{stalled.worker} is skipped in step {state.step + 1}: {failure.message}"))
        exchange.failures = 0  # the other members' errors only follow from this one
        if self._control.collective.replaces_stalled:
            exchange.stalled.append(stalled.worker)
            stalled.worker = ""
            return
        self._step.contributions.remove(stalled)
        state.in_time.pop(stalled.worker, None)
        if self._progress.settings.waits_for_retries:
            state.blocks.discard(stalled.id)
        else:  # it is counted again only after a whole pass, in case the batch is the cause
            state.suspects[stalled.worker] = None
        state.blocks.release(stalled.id)

    # -- the commit and the optimizer step ----------------------------------------------------------------------------

    def take_mean(self, answers: Sequence[Answer], duration_s: float) -> None:
        """Commit the step now that every member has the mean, unless the step is being repeated."""
        progress = self._progress
        state = progress.state
        exchange = state.exchange
        step = self._step
        exchange.reduced = True
        if step.params is not None:
            return
        metrics = {name: value for answer in answers for name, value in answer.metrics.items()}
        gradients = {gradient.work_id: gradient for gradient in state.gradients}
        state.gradients = [gradients[contribution.id] for contribution in step.contributions]
        for position, gradient in enumerate(state.gradients):
            gradient.norm2 = metrics.get(f"norm2.{position}", gradient.norm2)
        progress.dealer.use()
        step.params = worker_requests.describe_replica_step(progress.settings, state, progress.is_lawa_due)
        step.params["mean_norm2"] = metrics.get("mean_norm2")
        exchange.gradient_bytes = metrics.get("gradient_bytes", 0.0)
        exchange.backward_s = [value for name, value in metrics.items() if name.startswith("backward_s.")]
        self._control.membership.watch_links(duration_s)

    def take_step(self, answers: Sequence[Answer]) -> Row | None:
        """Take the members' optimizer steps. Return the step's row if it is new and has succeeded."""
        state = self._progress.state
        exchange = state.exchange
        step = self._step
        if not answers:
            exchange.members.holders.clear()
            return None
        first = self._control.membership.check_replicas(answers)
        if first is None:
            return None
        exchange.weights = make_resident_ref(first.work_id, "weights")
        exchange.rest = make_resident_ref(first.work_id, "state")
        exchange.inner = step_replay_log.find_inner_after(exchange)
        exchange.applied += 1
        exchange.failures = 0
        exchange.unverified = bool(first.metrics.pop("unverified", False))
        exchange.requested.clear()
        for contribution in step.contributions:
            contribution.worker = ""
        earlier = step.checksum
        step.checksum = first.metrics["checksum"]
        if earlier is None:
            metrics = step_replay_log.combine_statistics(first.metrics, [answer.metrics for answer in answers])
            row = self._progress.advance(step.name_outputs(exchange.weights), metrics)
            state.signals |= self._time_step(step)
            return row
        if earlier not in (step.checksum, UNKNOWN_CHECKSUM) and self._control.collective.exact:
            exchange.warn(
                Warn.ROUNDING.text(
                    "repeating earlier training steps gave different weights than the first time, so training is not "
                    "deterministic. The run continues with the new weights"
                )
            )
        state.weights_changed = True
        return None

    def _time_step(self, step: LoggedStep) -> dict[str, float]:
        exchange = self._control.exchange
        return exchange.record_step(
            round_s=exchange.now_s - exchange.round_started_s,
            tail_s=exchange.now_s - exchange.quorum_met_s,
            forward_s=sum(contribution.computed_s for contribution in step.contributions) / len(step.contributions),
            backward_s=exchange.backward_s,
        )
