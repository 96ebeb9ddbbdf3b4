"""The evaluations of a training run: periodic validation, the choice of the best version, and the final metrics."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from math import inf, nan

from ripieno.orchestrator.engine.core.messages import NONE, Model, Row, WorkResult
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.runtime.strategy.model_evaluation import Evaluation, FinalEvaluation
from ripieno.orchestrator.train.strategy.sync_training_settings import SyncTrainingSettings
from ripieno.orchestrator.train.strategy.training_state import EvaluatedVersion, Phase, State


class Evaluations:
    """Operations on the evaluations in a training's state. `publish` opens the next round after a wait for one."""

    def __init__(self, state: State, settings: SyncTrainingSettings, publish: Callable[[], None]) -> None:
        self._state, self._settings, self._publish = state, settings, publish

    @property
    def model(self) -> Model | None:
        """The best version with early stopping; otherwise the newest, averaged if averaging is on."""
        weights = (self._state.best.weights if self._settings.stopping else NONE) or self._state.current
        return Model(weights, self._settings.model) if weights else None

    @property
    def stopped_early(self) -> bool:
        """True if early stopping has triggered."""
        stopping = self._settings.stopping
        return stopping is not None and self._state.best.waited >= stopping.patience

    def evaluate_or_end(self) -> Sequence[Row]:
        """Start a periodic validation if one is due, or the final evaluation if training is over."""
        state, settings = self._state, self._settings
        if self.is_training_over:
            if settings.best is not None and not self.stopped_early and not self._is_evaluated:
                state.phase, state.phase_requested = Phase.CHOICE, True
                self._evaluate(all_at_once=True)  # the last version may be the best
                return ()
            return self._end()
        if state.due(settings.evaluate_every, state.evaluations, state.step):
            state.evaluations += 1
            if state.evaluation is None and not self._is_evaluated:  # skipped while another is running
                waits = settings.learning_rate.plateau is not None
                self._evaluate(all_at_once=waits or settings.on_workers)  # a single part would block all GPUs
                if waits:
                    state.phase, state.phase_requested = Phase.JUDGEMENT, True
        return ()

    @property
    def is_training_over(self) -> bool:
        state, settings = self._state, self._settings
        if state.stopping or self.stopped_early or state.step >= (settings.max_steps or inf):
            return True
        return state.blocks.all_used(below=state.last_block(settings.epochs))

    @property
    def is_validation_due(self) -> bool:
        """True if `evaluate_or_end` would start a periodic validation now."""
        state = self._state
        due = state.due(self._settings.evaluate_every, state.evaluations, state.step)
        return due and state.evaluation is None and state.samples["validation"] > 0

    @property
    def _is_evaluated(self) -> bool:
        """True if the current model is already evaluated, as a LAWA average is between its intervals."""
        return self._state.current == self._state.newest.weights

    def _evaluate(self, *, all_at_once: bool) -> None:
        """Start validating the newest version, if there is such data. With `all_at_once`, request all parts at once."""
        state, weights = self._state, self._state.current
        if state.evaluation is None or state.evaluation.weights != weights:
            samples = state.samples["validation"]
            state.evaluation = Evaluation("validation", state.step, weights, samples) if samples else None
            state.evaluating_epoch = state.progress_blocks / state.blocks.per_epoch
        if state.evaluation is not None:
            state.evaluation.all_at_once = all_at_once

    def take_result(self, completed: WorkResult) -> Sequence[Row]:
        state, evaluation = self._state, self._state.evaluation
        if state.final is not None:
            return self._finish_if_evaluated(state.final.record_result(completed))
        rows = evaluation.record_result(completed) if evaluation is not None else ()
        if evaluation is None or not rows:
            return rows
        state.evaluation = None
        state.newest = EvaluatedVersion(
            evaluation.weights, evaluation.step, state.evaluating_epoch, dict(rows[0].metrics)
        )
        self._compare(state.newest)
        if state.phase is Phase.JUDGEMENT:
            self._lower_on_plateau(state.newest)
            self._publish()
        return [*rows, *(self._end() if state.phase is Phase.CHOICE else ())]

    def _lower_on_plateau(self, version: EvaluatedVersion) -> None:
        plateau = self._settings.learning_rate.plateau
        assert plateau is not None
        self._state.plateau.observe(self._get_metric(plateau.metric, version.metrics), plateau)

    def _compare(self, version: EvaluatedVersion) -> None:
        """Update the best version with a newly evaluated one."""
        state, settings = self._state, self._settings
        if settings.best is None:
            return
        metric, mode = settings.best
        value = self._get_metric(metric, version.metrics)
        min_delta = settings.stopping.min_delta if settings.stopping else 0.0
        state.best.observe(value, version.step, version.weights, mode, min_delta)
        if state.best.weights == version.weights:
            state.best_version = version

    def _get_metric(self, metric: str, metrics: Mapping[str, float]) -> float:
        """Return the metric, or NaN if this evaluation lacks it. Raise RunFailed if no evaluation has reported it."""
        if f"validation_{metric}" not in metrics and not self._state.best.weights:
            known = ", ".join(sorted(name.removeprefix("validation_") for name in metrics)) or "none"
            raise RunFailed(
                f"the best weights are to be chosen by {metric!r}, but the task's metrics are {known}. "
                f"Use one of them in the spec, or return {metric!r} from Task.metrics"
            )
        return metrics.get(f"validation_{metric}", nan)

    def _end(self) -> Sequence[Row]:
        """Fix the final model and start computing its missing metrics."""
        state, model = self._state, self.model
        assert model is not None
        state.phase, state.phase_requested = Phase.TEST, True
        state.final = FinalEvaluation.start(
            model.weights,
            state.samples,
            state.step,
            logged=state.newest.metrics if model.weights == state.newest.weights else None,
            older=state.best_version.metrics
            if model.weights == state.best_version.weights != state.newest.weights
            else None,
            running=state.evaluation,
        )
        state.evaluation = None
        return self._finish_if_evaluated(state.final.rows())

    def _finish_if_evaluated(self, rows: Sequence[Row]) -> Sequence[Row]:
        state = self._state
        if state.final is not None and state.final.done:
            state.phase = Phase.DONE
        return rows
