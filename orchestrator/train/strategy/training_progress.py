"""The progress of a training run, whatever exchanges its gradients: its start, its steps and its checkpoints."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from math import inf, sqrt

from ripieno.orchestrator.engine.core.messages import NONE, Json, Ref, Row, Work, WorkResult
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.runtime.strategy.batch_assignment import Blocks, count_blocks_per_epoch
from ripieno.orchestrator.runtime.strategy.learning_rate_scaling import compute_lr_exponent, list_range_test_ks
from ripieno.orchestrator.runtime.strategy.model_evaluation import read_split_sizes
from ripieno.orchestrator.runtime.strategy.worker_metric_aggregation import select_hook_metrics
from ripieno.orchestrator.runtime.strategy.worker_operation_request import WorkRequest
from ripieno.orchestrator.train.strategy import worker_requests
from ripieno.orchestrator.train.strategy.block_dealing import BlockDealer
from ripieno.orchestrator.train.strategy.continued_run_state import restore_state
from ripieno.orchestrator.train.strategy.gradient_statistics import are_statistics_due, compute_signals
from ripieno.orchestrator.train.strategy.sync_training_settings import SyncTrainingSettings
from ripieno.orchestrator.train.strategy.training_state import Gradient, Phase, State
from ripieno.orchestrator.train.strategy.validation_and_test_evaluation import Evaluations


class Progress:
    """The settings and state of a training, which the strategy's other parts reach through this one.

    A snapshot replaces `state`, and a supernet search replaces `settings`, so no part may keep either.

    Attributes:
        extend_gradient: Takes a seed, and returns further parameters of a gradient.
    """

    def __init__(self, settings: SyncTrainingSettings, state: State) -> None:
        self.settings = settings
        self.state = state
        self.extend_gradient: Callable[[int], Mapping[str, Json]] | None = None

    @property
    def dealer(self) -> BlockDealer:
        return BlockDealer(self.state, self.settings)

    @property
    def evaluations(self) -> Evaluations:
        return Evaluations(self.state, self.settings, self.publish)

    # -- requests -----------------------------------------------------------------------------------------------------

    def make_work(self, request: WorkRequest) -> Work:
        """Create the next work item. Round 0 initializes the weights, and round n is step n."""
        state = self.state
        request = worker_requests.add_gang_trainer(request, self.settings.trainer)
        round_ = 0 if state.phase in (Phase.INIT, Phase.RANGE) else state.step + 1
        work = request.to_work(state.next_id, round_, self.settings.model)
        state.next_id += 1
        return work

    def request_gradient(self, worker: str) -> WorkRequest:
        """Assign the next blocks to the next work id, and return the gradient request for them."""
        blocks = self.dealer.take(worker)
        request = worker_requests.request_gradient(self.settings, self.state, worker, blocks)
        if self.extend_gradient is None:
            return request
        return request._replace(params={**request.params, **self.extend_gradient(blocks[0].first)})

    def request_uncounted_work(self) -> list[Work]:
        """Return the work that no quorum counts: that of the phase, and the parts of evaluations."""
        state = self.state
        requests: list[WorkRequest] = []
        if state.phase is not Phase.GRADIENTS and not state.phase_requested:
            state.phase_requested = True
            requests += self._request_phase_work()
        if state.final is not None:
            requests += state.final.take_requests()
        if state.evaluation is not None:
            parts = state.evaluation.take_requests()
            requests += (worker_requests.place_evaluation(part, state, self.settings) for part in parts)
        return [self.make_work(request) for request in requests]

    def _request_phase_work(self) -> Sequence[WorkRequest]:
        match self.state.phase:
            case Phase.INIT:
                return [worker_requests.request_init(self.settings)]
            case Phase.RANGE:
                return worker_requests.request_range_tests(self.settings, self.state)
            case Phase.AGGREGATE:
                return [worker_requests.request_aggregate(self.settings, self.state, lawa=self.is_lawa_due)]
        return []

    # -- the start ----------------------------------------------------------------------------------------------------

    def take_init(self, completed: WorkResult) -> Sequence[Row]:
        state = self.state
        settings = self.settings
        result = completed.result
        state.weights = result.outputs["weights"]
        state.optimizer = result.outputs["optimizer"]
        state.samples = read_split_sizes(completed)
        if (settings.best or settings.learning_rate.plateau) and not state.samples["validation"]:
            raise RunFailed(
                "train.early_stopping, train.checkpoints.best and train.learning_rate_plateau need validation data, "
                "but the task has none. Remove these options, or return a validation split from Task.data"
            )
        state.blocks = Blocks(count_blocks_per_epoch(state.samples["train"], settings.batch_size, settings.drop_last))
        if settings.continues:
            restore_state(state, settings, result.metrics, result.outputs)
        self._fit_lr_exponent()
        if settings.learning_rate.rule == "knee" and settings.workers > 1 and not state.range_test_rates:
            state.phase = Phase.RANGE
            state.phase_requested = False
            return ()
        self.publish()
        # Continue as if a step had just finished.
        return self.evaluations.evaluate_or_end() if "evaluations" in result.metrics else ()

    def take_range_test(self, completed: WorkResult) -> None:
        rates = self.state.range_test_rates
        k = int(str(completed.work.params["batch_size"])) // self.settings.batch_size
        rates[k] = completed.result.metrics["knee"]
        if len(rates) == len(list_range_test_ks(self.settings.workers)):
            self._fit_lr_exponent()
            self.publish()

    def _fit_lr_exponent(self) -> None:
        rates = dict(sorted(self.state.range_test_rates.items()))
        self.state.exponent = compute_lr_exponent(self.settings.learning_rate.rule, rates)

    # -- a step -------------------------------------------------------------------------------------------------------

    def publish(self) -> None:
        """Open the round for new weights, so that every idle worker may be asked for a gradient."""
        state = self.state
        state.phase = Phase.GRADIENTS
        if self.settings.overlap:  # the workers are already computing the next round
            return
        state.phase_requested = False
        state.requested.clear()
        state.weights_changed = True

    def collect_gradients(self, counted: Sequence[WorkResult]) -> list[Gradient]:
        """Return the counted gradients in order of work id. Mark their workers healthy and keep their inner state."""
        state = self.state
        gradients = []
        for work, result, _ in sorted(counted, key=lambda completed: completed.work.id):
            worker = work.place.worker
            ref = result.outputs["gradient"]
            gradients.append(Gradient.from_metrics(work.id, worker, ref, result.metrics, state.scale.scale))
            state.suspects.pop(worker, None)
            if "inner" in result.outputs:
                state.inner[worker] = result.outputs["inner"]
        state.in_time = dict.fromkeys(gradient.worker for gradient in gradients)
        return gradients

    def record_compression(self, completed: WorkResult) -> None:
        """Record the compression residual and traffic of a used gradient."""
        if "residual" in completed.result.outputs:
            self.state.residuals[completed.work.place.worker] = completed.result.outputs["residual"]
            self.state.traffic.add([completed.result.metrics])

    @property
    def is_lawa_due(self) -> bool:
        """True if the step in progress also computes the LAWA average."""
        lawa = self.settings.lawa
        return lawa is not None and self.state.due(lawa.every, self.state.averages, self.state.step + 1)

    def advance(self, outputs: Mapping[str, Ref], metrics: Mapping[str, float]) -> Row:
        """Apply the result of an optimizer step to the state."""
        state = self.state
        state.signals = compute_signals(state, self.settings, metrics)
        gain = self._count_step(metrics["norm2"])
        state.previous_weights = state.previous_mean = NONE
        if are_statistics_due(state, self.settings):
            state.previous_weights = state.weights
            state.previous_mean = outputs["mean"]
        if "effective_learning_rate" in metrics and metrics["learning_rate"]:
            state.lr_ratio = metrics["effective_learning_rate"] / metrics["learning_rate"]
        state.weights = outputs["weights"]
        state.optimizer = outputs["optimizer"]
        state.extrapolated = outputs.get("coasted", NONE)
        state.step += 1
        state.scale.record_step(min(gradient.scale for gradient in state.gradients))
        if "average" in outputs:
            self._record_average(outputs["average"])
        row = Row(state.step, {**self._make_row_metrics(metrics), **gain})
        state.gradients = []
        return row

    def _count_step(self, mean_norm2: float) -> Mapping[str, float]:
        """Add the step to the schedule's progress. Return the metrics of an elastic batch."""
        state = self.state
        settings = self.settings
        sum_norm2 = sum(gradient.norm2 for gradient in state.gradients)
        by_steps = (settings.max_steps or inf) * settings.blocks_per_step <= state.last_block(settings.epochs)
        share = 1.0
        if not by_steps:
            share = sum(gradient.steps for gradient in state.gradients) / settings.blocks_per_step
        gain = state.batches.record_step(settings.shared, len(state.gradients), sum_norm2, mean_norm2, share)
        is_elastic = settings.shared is not None and settings.shared.elastic
        if settings.local is None and not is_elastic:
            state.batches.count_step(len(state.gradients))
        return gain

    def _record_average(self, average: Ref) -> None:
        state = self.state
        state.average = average
        if (lawa := self.settings.lawa) is not None:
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

    def begin_next_round(self) -> Sequence[Row]:
        """Go on after a step whose weights the engine has, as far as it needs them: save, evaluate or end."""
        self.publish()
        if self.is_checkpoint_due:
            self.state.checkpointed += 1
            self.keep_checkpoint(self.state.step, self.state.current)
        return self.evaluations.evaluate_or_end()

    # -- checkpoints and evaluations ----------------------------------------------------------------------------------

    @property
    def is_checkpoint_due(self) -> bool:
        state = self.state
        every = self.settings.checkpoints and self.settings.checkpoints.every
        return bool(every and state.due(every, state.checkpointed, state.step))

    @property
    def is_evaluation_due(self) -> bool:
        """True at the end of training, and of each interval between validations."""
        state = self.state
        return self.evaluations.is_training_over or state.due(
            self.settings.evaluate_every, state.evaluations, state.step
        )

    def keep_checkpoint(self, step: int, weights: Ref) -> None:
        checkpoints = self.settings.checkpoints
        assert checkpoints is not None
        self.state.checkpoints = dict(sorted({**self.state.checkpoints, step: weights}.items())[-checkpoints.keep :])
