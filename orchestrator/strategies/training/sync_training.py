"""Data-parallel SGD with backup workers: wait for k of n gradients of the newest weights, then take an optimizer step.

By default (push-and-wait), a late worker finishes its stale gradient, which is timed and dropped, and then gets the
newest weights. With Late.INTERRUPT it stops at its next micro-batch, and its time is a lower bound. With a global
batch, each step has a set number of gradients, computed by any workers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from math import inf, sqrt

from msgspec.structs import replace

from ripieno import behaviors
from ripieno.orchestrator.core.event_and_action_types import (
    ANY,
    NONE,
    Cause,
    Failure,
    Json,
    Model,
    Ref,
    Result,
    Row,
    Work,
    WorkerAvailability,
    WorkResult,
)
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.strategies.batch_assignment import UNBOUNDED, Blocks, count_blocks_per_epoch, update_lateness
from ripieno.orchestrator.strategies.model_evaluation import read_split_sizes
from ripieno.orchestrator.strategies.training import worker_requests
from ripieno.orchestrator.strategies.training.continued_run_state import restore_state
from ripieno.orchestrator.strategies.training.gradient_statistics import are_statistics_due, compute_signals
from ripieno.orchestrator.strategies.training.learning_rate_scaling import compute_lr_exponent, list_range_test_ks
from ripieno.orchestrator.strategies.training.prefetch_batch_assignment import choose_block
from ripieno.orchestrator.strategies.training.sync_training_settings import GlobalBatch, SyncTrainingSettings
from ripieno.orchestrator.strategies.training.training_state import EvaluatedVersion, Gradient, Phase, State
from ripieno.orchestrator.strategies.training.validation_and_test_evaluation import Evaluations
from ripieno.orchestrator.strategies.worker_metric_aggregation import select_hook_metrics
from ripieno.orchestrator.strategies.worker_operation_request import FINAL_CHECKPOINT, START, WorkRequest

WORKERS_FAILED = 3  # the run fails once this many different workers have failed on one block
FAILURES = 8  # or one block has failed this often
LOSSES = 8  # or this many workers were lost on one block, which may be what crashes them
LOST = (Cause.LOST_WORKER, Cause.LOST_NODE)
BLAMELESS_CAUSES = (Cause.PREEMPTED, Cause.CANCELLED, Cause.SILENT)  # the fault of neither the worker nor the block
RETRIED_CAUSES = (*LOST, Cause.PREEMPTED, Cause.TIMEOUT, Cause.BAD_REPLY, Cause.SILENT)


class SyncTraining:
    """The `train` strategy. A round is one step: k gradients (QUORUM), then their aggregation (REQUIRED).

    With local steps, each result is a pseudo-gradient, and the outer optimizer is applied to their mean.

    Invariant: without a global batch, a worker is asked at most once per version of the weights.
    Exact: aggregation sums in order of work id, regardless of arrival order. With a fixed global batch, the bits do not
        depend on which workers are present.
    """

    def __init__(self, settings: SyncTrainingSettings) -> None:
        self.settings = settings
        self.state = State()
        self.extend_gradient: Callable[[int], Mapping[str, Json]] | None = None  # seed -> further parameters

    def ask(self, idle: WorkerAvailability) -> Sequence[Work]:
        state = self.state
        requests = self._request_gradients(idle)
        if state.phase is not Phase.GRADIENTS and not state.phase_requested:
            requests.extend(self._work(request) for request in self._request_phase_work())
        if state.final is not None:
            requests.extend(self._work(request) for request in state.final.take_requests())
        if state.evaluation is not None:
            parts = state.evaluation.take_requests()
            requests.extend(self._work(worker_requests.place_evaluation(part, state, self.settings)) for part in parts)
        return requests

    def tell(self, results: Sequence[WorkResult]) -> Sequence[Row]:
        rows: list[Row] = []
        counted: list[WorkResult] = []
        for completed in results:
            match completed.work.kind:
                case "gradient" | "local_steps" if completed.result.failure is None:
                    counted.append(completed)
                case "gradient" | "local_steps":
                    assert completed.result.failure is not None
                    self._handle_gradient_failure(completed, completed.result.failure)
                case "evaluate" | "summarise":
                    rows.extend(self._evaluations.take_result(completed))
                case "aggregate":
                    rows.append(self._advance(completed.result.outputs, completed.result.metrics))
                    rows.extend(self._after_step())
                case "range_test":
                    self._handle_range_test(completed)
                case _:
                    rows.extend(self._handle_init(completed))
        if counted:
            self._handle_quorum(counted)
        return rows

    def stop(self) -> None:
        """End training after the step in progress."""
        self.state.stopping = True

    def may_ask(self, worker: str) -> bool:
        return self.state.phase is Phase.GRADIENTS and self.settings.shared is None and self._needs_blocks

    @property
    def finished(self) -> bool:
        return self.state.phase is Phase.DONE

    @property
    def waits_for_retries(self) -> bool:
        return self.settings.waits_for_retries

    @property
    def signals(self) -> Mapping[str, float]:
        return self.state.signals

    @property
    def model(self) -> Model | None:
        return self._evaluations.model

    @property
    def final_metrics(self) -> Mapping[str, float] | None:
        return None if self.state.final is None else self.state.final.metrics

    @property
    def stopped_early(self) -> bool:
        return self._evaluations.stopped_early

    @property
    def kept(self) -> EvaluatedVersion | None:
        """With early stopping, the version that is the final model; None until that is decided."""
        state = self.state
        if self.settings.stopping is None or state.final is None:
            return None
        if state.best_version.weights:
            return replace(state.best_version, metrics=state.best_version.metrics or state.final.metrics)
        epoch = state.progress_blocks / state.blocks.per_epoch  # no version had a finite metric, so use the newest
        return EvaluatedVersion(state.current, state.step, epoch, state.final.metrics)

    @property
    def checkpoints(self) -> Mapping[str, Model]:
        """The checkpoints that should be on disk now, by name."""
        state = self.state
        kept = {f"step-{step:08}": ref for step, ref in state.checkpoints.items()}
        if state.best.weights:
            kept["best"] = state.best.weights
        return {name: Model(ref, self.settings.model) for name, ref in kept.items()}

    @property
    def order(self) -> str:
        """Hash of the blocks used so far, in order."""
        return self.state.blocks.order

    def list_live_refs(self) -> Iterable[Ref]:
        inputs = [
            *([START] if self.settings.started else []),
            *(FINAL_CHECKPOINT.values() if self.settings.continues else []),
        ]
        return {*(inputs if self.state.phase is Phase.INIT else ()), *self.state.refs()}

    @property
    def _evaluations(self) -> Evaluations:
        return Evaluations(self.state, self.settings, self._publish)

    # -- requests -----------------------------------------------------------------------------------------------------

    def _work(self, request: WorkRequest) -> Work:
        """Create the next work item. Round 0 initializes the weights, and round n is step n."""
        state, trainer = self.state, self.settings.trainer
        request = worker_requests.add_gang_trainer(request, trainer)
        round_ = 0 if state.phase in (Phase.INIT, Phase.RANGE) else state.step + 1
        work = request.to_work(state.next_id, round_, self.settings.model)
        state.next_id += 1
        return work

    def _request_phase_work(self) -> Sequence[WorkRequest]:
        """Return this phase's one-off work, which the quorum does not count."""
        state, settings = self.state, self.settings
        state.phase_requested = True
        if state.phase is Phase.INIT:
            return [worker_requests.request_init(settings)]
        if state.phase is Phase.RANGE:
            return worker_requests.request_range_tests(settings, state)
        if state.phase is Phase.AGGREGATE:
            return [worker_requests.request_aggregate(settings, state, lawa=self._lawa_due(step=state.step + 1))]
        return []

    def _request_gradients(self, idle: WorkerAvailability) -> list[Work]:
        """Return the gradient work for the next step."""
        if self.state.phase is not Phase.GRADIENTS:
            return []
        if self.settings.shared is not None:
            return self._request_global_batch(self.settings.shared, len(idle.free))
        return [self._request_gradient(worker) for worker in self._iter_unasked(idle)]

    def _iter_unasked(self, idle: WorkerAvailability) -> Iterable[str]:
        """Iterate lazily over free workers without work in this round. Give each one work before taking the next."""
        state = self.state
        candidates: Iterable[str] = idle.free if state.weights_changed else idle.fresh
        if self.settings.local or self.settings.compression:  # workers have state, so the assignment of blocks matters
            candidates = sorted(candidates, key=lambda worker: (worker not in state.in_time, worker))
        if state.reserved:  # so that gradients are summed in the order of their blocks
            candidates = sorted(candidates, key=lambda worker: state.reserved.get(worker, [UNBOUNDED])[0])
        # so that a failed block goes to a healthy worker
        trusted_first = sorted(candidates, key=state.suspects.__contains__)
        state.weights_changed = False
        if self._deals_blocks:
            unasked = (worker for worker in trusted_first if worker in idle.free and worker not in state.requested)
            trusted_first = self._deal(filter(self._can_compute, dict.fromkeys(unasked)))
        return filter(self._claim_worker, (worker for worker in trusted_first if worker in idle.free))

    @property
    def _deals_blocks(self) -> bool:
        settings = self.settings
        return behaviors.deals_blocks_into_queues(settings.behavior) and not (settings.local or settings.shared)

    def _deal(self, workers: Iterable[str]) -> list[str]:
        """Fill these workers' queues, the most reliable one's first. Return them in the order of their next blocks."""
        state, settings, queues = self.state, self.settings, self.state.blocks.queues
        ordered = sorted(
            workers,
            key=lambda name: (name in state.suspects, state.lateness.get(name, 0.0), queues.get(name, [UNBOUNDED])[0]),
        )
        if ordered:
            end = state.last_block(settings.epochs)
            state.blocks.deal(ordered, state.in_time, settings.prefetch + 1, settings.workers, end)
        return sorted(ordered, key=lambda name: queues[name][0])

    def _can_compute(self, worker: str) -> bool:
        return True

    def _claim_worker(self, worker: str) -> bool:
        """Mark the worker as asked and return True, if it should get the next blocks."""
        if worker in self.state.requested or not self._can_compute(worker):
            return False
        if not self._needs_blocks:
            self.state.blocks.release_queues([worker])
            self.state.weights_changed = True  # reconsider this worker if blocks are released
            return False
        self.state.requested[worker] = None
        return True

    @property
    def _needs_blocks(self) -> bool:
        return self.state.blocks.needs_more(below=self.state.last_block(self.settings.epochs))

    def _request_global_batch(self, shared: GlobalBatch, free: int) -> list[Work]:
        """Request all gradients of the global batch at once, as soon as a worker is free."""
        state = self.state
        if state.blocks.in_flight or not free:
            return []
        state.batches.num_workers = free
        return [self._request_gradient(ANY) for _ in range(shared.round_up(free))]

    def _request_gradient(self, worker: str) -> Work:
        return self._work(worker_requests.add_compression(self._request_next_blocks(worker), self.settings, self.state))

    def _request_next_blocks(self, worker: str) -> WorkRequest:
        """Assign the next blocks to the next work id, and return the gradient request for them."""
        state, settings = self.state, self.settings
        end = state.last_block(settings.epochs)
        if self._deals_blocks:
            blocks = state.blocks.take_queued(state.next_id, worker)
        elif settings.prefetch and settings.local is None and settings.shared is None:
            block = choose_block(state.blocks, state.reserved, worker, settings.prefetch, settings.workers, end)
            blocks = state.blocks.take_block(state.next_id, block)
        else:
            blocks = state.blocks.take(state.next_id, settings.local.steps if settings.local else 1, below=end)
        request = worker_requests.request_gradient(settings, state, worker, blocks)
        if self.extend_gradient is None:
            return request
        seed = blocks[0].first if behaviors.seeds_subnets_by_block(settings.behavior) else state.next_id
        return request._replace(params={**request.params, **self.extend_gradient(seed)})

    def _lawa_due(self, step: int) -> bool:
        lawa, state = self.settings.lawa, self.state
        return lawa is not None and state.due(lawa.every, state.averages, step)

    # -- results ------------------------------------------------------------------------------------------------------

    def _handle_init(self, completed: WorkResult) -> Sequence[Row]:
        state, settings = self.state, self.settings
        state.weights, state.optimizer = completed.result.outputs["weights"], completed.result.outputs["optimizer"]
        state.samples = read_split_sizes(completed)
        if (settings.best or settings.learning_rate.plateau) and not state.samples["validation"]:
            raise RunFailed(
                "train.early_stopping, train.checkpoints.best and train.learning_rate_plateau need validation data, "
                "but the task has none. Remove these options, or return a validation split from Task.data"
            )
        state.blocks = Blocks(count_blocks_per_epoch(state.samples["train"], settings.batch_size, settings.drop_last))
        if settings.continues:
            restore_state(state, settings, completed.result.metrics, completed.result.outputs)
        state.exponent = compute_lr_exponent(settings.learning_rate.rule, dict(sorted(state.range_test_rates.items())))
        if settings.learning_rate.rule == "knee" and settings.workers > 1 and not state.range_test_rates:
            state.phase, state.phase_requested = Phase.RANGE, False
            return ()
        self._publish()
        # Continue as if a step had just finished.
        return self._evaluations.evaluate_or_end() if "evaluations" in completed.result.metrics else ()

    def _handle_range_test(self, completed: WorkResult) -> None:
        state, settings = self.state, self.settings
        k = int(str(completed.work.params["batch_size"])) // settings.batch_size
        state.range_test_rates[k] = completed.result.metrics["knee"]
        if len(state.range_test_rates) == len(list_range_test_ks(settings.workers)):
            state.exponent = compute_lr_exponent(
                settings.learning_rate.rule, dict(sorted(state.range_test_rates.items()))
            )
            self._publish()

    def _publish(self) -> None:
        """Open the round for new weights, so that every idle worker may be asked for a gradient."""
        state = self.state
        state.phase, state.phase_requested = Phase.GRADIENTS, False
        for worker in state.requested.keys() & state.reserved.keys():
            del state.reserved[worker][0]
        state.requested.clear()
        state.weights_changed = True

    def _handle_gradient_failure(self, completed: WorkResult, failure: Failure) -> None:
        state = self.state
        if completed.work.id not in state.blocks.in_flight:
            return  # its round is over, and the block was already released
        # A worker that comes back computes the same block, so that loading ahead does not change the steps.
        keeper = completed.work.place.worker if failure.cause in RETRIED_CAUSES else ""
        self._blame(state.blocks.release(completed.work.id, keeper), completed.result)
        if failure.cause in RETRIED_CAUSES:
            state.requested.pop(completed.work.place.worker, None)

    def _blame(self, block: int, result: Result) -> None:
        """Count a failure against the worker and the block. Raise RunFailed once the block must be the cause."""
        state, worker, failure = self.state, result.worker, result.failure
        if failure is None or failure.cause in BLAMELESS_CAUSES:
            return
        if failure.cause in LOST:
            state.losses[block] = state.losses.get(block, 0) + 1
            description = f"crashed its worker {LOSSES} times" if state.losses[block] >= LOSSES else ""
        else:
            state.suspects[worker] = None
            failed = state.failures.setdefault(block, [])
            failed.append(worker)
            exhausted = len(set(failed)) >= WORKERS_FAILED or len(failed) >= FAILURES
            description = f"failed {len(failed)} times" if exhausted else ""
        if description:
            epoch, number = divmod(block, state.blocks.per_epoch)
            reason = f"batch {number} of epoch {epoch} {description}: check its samples"
            raise RunFailed(f"{reason} ({failure.cause}: {failure.message})", traceback=failure.traceback)

    def _handle_quorum(self, counted: Sequence[WorkResult]) -> None:
        state = self.state
        state.gradients = self._collect_gradients(counted)
        for completed in counted:
            self._record_compression(completed)
        self._use_blocks()
        state.phase = Phase.AGGREGATE

    def _use_blocks(self) -> None:
        """Mark the blocks of the counted gradients as used. Those of the other requested ones are discarded."""
        state, blocks = self.state, self.state.blocks
        used = {gradient.work_id: gradient.steps for gradient in state.gradients}
        if self.settings.waits_for_retries:
            for work_id in blocks.in_flight:
                if work_id not in used:
                    blocks.discard(work_id)
            update_lateness(state.lateness, state.requested, state.in_time)
        blocks.use(used)

    def _collect_gradients(self, counted: Sequence[WorkResult]) -> list[Gradient]:
        """Return the counted gradients in order of work id. Mark their workers healthy and keep their inner state."""
        state, gradients = self.state, []
        for completed in sorted(counted, key=lambda completed: completed.work.id):
            work, outputs, metrics = completed.work, completed.result.outputs, completed.result.metrics
            gradient = Gradient.from_metrics(
                work.id, work.place.worker, outputs["gradient"], metrics, state.scale.scale
            )
            gradients.append(gradient)
            state.suspects.pop(gradient.worker, None)
            if "inner" in outputs:
                state.inner[gradient.worker] = outputs["inner"]
        state.in_time = dict.fromkeys(gradient.worker for gradient in gradients)
        return gradients

    def _record_compression(self, completed: WorkResult) -> None:
        """Record the compression residual and traffic of a used gradient."""
        if "residual" in completed.result.outputs:
            self.state.residuals[completed.work.place.worker] = completed.result.outputs["residual"]
            self.state.traffic.add([completed.result.metrics])

    def _advance(self, outputs: Mapping[str, Ref], metrics: Mapping[str, float]) -> Row:
        """Apply the result of an optimizer step to the state."""
        state, settings = self.state, self.settings
        state.signals = compute_signals(state, settings, metrics)
        sum_norm2 = sum(gradient.norm2 for gradient in state.gradients)
        share = sum(gradient.steps for gradient in state.gradients) / settings.blocks_per_step
        by_steps = (settings.max_steps or inf) * settings.blocks_per_step <= state.last_block(settings.epochs)
        share = 1.0 if by_steps or not behaviors.schedules_by_planned_steps(settings.behavior) else share
        gain = state.batches.record_step(settings.shared, len(state.gradients), sum_norm2, metrics["norm2"], share)
        is_elastic = settings.shared is not None and settings.shared.elastic
        if behaviors.counts_steps_by_batch_size(settings.behavior) and settings.local is None and not is_elastic:
            state.batches.count_step(len(state.gradients))
        state.previous_weights = state.previous_mean = NONE
        if are_statistics_due(state, settings):
            state.previous_weights, state.previous_mean = state.weights, outputs["mean"]
        if "effective_learning_rate" in metrics and metrics["learning_rate"]:
            state.lr_ratio = metrics["effective_learning_rate"] / metrics["learning_rate"]
        state.weights, state.optimizer = outputs["weights"], outputs["optimizer"]
        state.extrapolated = outputs.get("coasted", NONE)
        state.step += 1
        state.scale.record_step(min(gradient.scale for gradient in state.gradients))
        if "average" in outputs:
            self._record_average(outputs["average"])
        row = Row(state.step, {**self._make_row_metrics(metrics), **gain})
        state.gradients = []
        return row

    def _after_step(self) -> Sequence[Row]:
        self._publish()
        self._checkpoint()
        return self._evaluations.evaluate_or_end()

    def _record_average(self, average: Ref) -> None:
        state, lawa = self.state, self.settings.lawa
        state.average = average
        if lawa is not None:
            state.averages += 1
            state.kept = [*state.kept, state.weights][-(lawa.checkpoints - 1) :]

    def _make_row_metrics(self, metrics: Mapping[str, float]) -> Mapping[str, float]:
        state = self.state
        scaled = self.settings.backward.get("precision") == "float16"
        return {
            "epoch": state.progress_blocks / state.blocks.per_epoch,
            "loss": state.signals["loss"],
            "waited_for": float(len(state.gradients)),
            "samples": sum(gradient.samples for gradient in state.gradients),
            "learning_rate": metrics["learning_rate"],
            "gradient_norm": sqrt(metrics["norm2"]),
            **({"loss_scale": state.scale.scale} if scaled else {}),
            **({"step": float(state.step)} if self.settings.max_steps else {}),
            **state.traffic.metrics,
            **select_hook_metrics(metrics),
        }

    @property
    def _checkpoint_due(self) -> bool:
        state, every = self.state, self.settings.checkpoints and self.settings.checkpoints.every
        return bool(every and state.due(every, state.checkpointed, state.step))

    def _checkpoint(self) -> None:
        if self._checkpoint_due:
            self.state.checkpointed += 1
            self._keep_checkpoint(self.state.step, self.state.current)

    def _keep_checkpoint(self, step: int, weights: Ref) -> None:
        state, checkpoints = self.state, self.settings.checkpoints
        assert checkpoints is not None
        state.checkpoints = dict(sorted({**state.checkpoints, step: weights}.items())[-checkpoints.keep :])
