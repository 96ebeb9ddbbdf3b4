"""The `search` strategy for a function or command, whose trials stay on one worker."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import inf, isfinite
from typing import Any

import msgspec

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.core.journaled_choices import is_config_pending
from ripieno.orchestrator.engine.core.messages import (
    CHECKPOINT,
    NO_TIMEOUT_S,
    Cause,
    Json,
    Late,
    Place,
    Ref,
    Result,
    Row,
    Work,
    WorkerAvailability,
    WorkResult,
)
from ripieno.orchestrator.engine.core.objective_function_trial_requests import (
    ENDED,
    METRIC,
    POINT,
    PRUNED,
    RETIRED_GPU,
    RUN_TRIAL,
    SECONDS,
    STATE,
    STOP_TRIAL,
    TrialDetails,
    has_checkpoint,
    is_checkpoint_path,
    thin_points,
)
from ripieno.orchestrator.engine.spaces.trial_score import WORST, to_score
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.search.methods.pruners import Comparisons, Pruner
from ripieno.orchestrator.search.methods.searcher_interface import Searcher, Segment
from ripieno.orchestrator.search.methods.successive_halving_brackets import BUDGET_TOLERANCE
from ripieno.orchestrator.search.strategy.checkpointed_trial_training import MIN_TIMEOUT_S, PATIENCE
from ripieno.orchestrator.search.strategy.objective_outcomes import TrialOutcomes
from ripieno.orchestrator.search.strategy.objective_search_state import (
    ActiveTrial,
    ObjectiveSearchSettings,
    SavedCheckpoint,
    State,
)
from ripieno.orchestrator.search.strategy.optuna_objective_study import OptunaStudy
from ripieno.orchestrator.search.strategy.search_steering import STOPPED_BY_ORDER
from ripieno.orchestrator.search.strategy.trial_records import Status, Trial

PROGRESS_S = 5.0
"""Interval at which a running trial's values are journaled, and limits are applied to it."""

WORKER_SLACK_S = 900.0  # a worker enforces timeouts itself, and may have to import the objective first
MAX_LOSSES = 3  # workers that a trial may lose before it fails


class _StateDetails(msgspec.Struct):
    """The fields of `TrialDetails` about the objective's state."""

    changed: dict[str, bool] = {}
    state: str = ""
    refusal: str = ""


class ObjectiveTrials(TrialOutcomes):
    """Runs a searcher's trials, and stops those that the pruner rejects.

    A trial that loses its worker starts again, from its checkpoint if it has one. So does one that the searcher
    continues after it was stopped.
    Cost: O(1) per work item, plus O(workers) per event batch.
    """

    _lacks_trials = False  # the searcher's last answer was None; no decision depends on this

    def __init__(self, settings: ObjectiveSearchSettings, searcher: Searcher, pruner: Pruner | None = None) -> None:
        super().__init__(settings, searcher)
        self._pruner = pruner
        for trial in settings.earlier:
            self._replay_comparisons(trial)

    def ask(self, idle: WorkerAvailability) -> Sequence[Work]:
        state = self._state
        if state.steering.is_steered:
            self._follow_orders()
        items = [self._make_work(RUN_TRIAL, number, state.active[number].worker) for number in state.continuing]
        state.continuing.clear()
        workers = list(idle.free)
        while workers := [worker for worker in workers if self._start_trial(worker, items)]:
            pass
        for worker, numbers in state.to_stop.items():
            items += [self._make_work(STOP_TRIAL, number, worker) for number in numbers]
            state.stopping += len(numbers)
        state.to_stop.clear()
        if not state.active:  # trials may have ended without any work
            self._check_limits()
            if state.queued:  # the confirmation has begun
                items += self.ask(idle)
        return items

    def tell(self, results: Sequence[WorkResult]) -> Sequence[Row]:
        state, ended = self._state, self._state.ended
        latest: dict[str, float] = {}
        for work, result, _ in results:
            state.now_s = max(state.now_s, result.received_s)
            number: Any = work.params["trial"]
            if result.report:
                self._record_state(msgspec.msgpack.decode(result.report, type=_StateDetails))
            if work.kind == RUN_TRIAL:
                self._handle_result(number, result)
                latest |= self._get_trial_metric(number)
            else:
                state.stopping -= 1
                if self.settings.resources is not None:
                    self._release(number)
        self._check_limits()
        return () if state.ended == ended else [self._build_row(latest)]

    @property
    def finished(self) -> bool:
        state = self._state
        return (
            not state.active
            and not state.to_stop
            and not state.stopping
            and bool(state.ended_by or self.searcher.finished)
        )

    @property
    def wanted_workers(self) -> int | None:
        state = self._state
        if not (self._lacks_trials or state.ended_by):
            return None
        return sum(map(bool, state.placed.values())) + len(state.queued)

    @property
    def model(self) -> None:
        return None

    def list_live_refs(self) -> Iterable[Ref]:
        values = (ref for ref in self.list_checkpoints() if not is_checkpoint_path(ref))
        return [*self.settings.inputs.values(), *sorted(values)]

    def list_checkpoints(self) -> set[Ref]:
        """Return the checkpoints that trials may continue from, the best trials' ones, and the objective's state."""
        saved = (*self._state.checkpoints.values(), *(active.checkpoint for active in self._state.active.values()))
        kept_state = [Ref(self._state.kept_state)] if self._state.kept_state else []
        return {*(checkpoint.ref for checkpoint in saved if checkpoint), *kept_state}

    @property
    def state(self) -> tuple[State, Any, Comparisons]:
        return self._state, self.searcher.state, self._pruner.state if self._pruner else Comparisons()

    @state.setter
    def state(self, state: tuple[State, Any, Comparisons]) -> None:
        self._state, self.searcher.state, comparisons = state
        if self._pruner:
            self._pruner.state = comparisons
        self._restore_steering()

    # -- requests -----------------------------------------------------------------------------------------------------

    def _start_trial(self, worker: str, items: list[Work]) -> bool:
        """Start the oldest queued trial, or a new one, on this worker. Return False if none is ready or fits."""
        state, resources = self._state, self.settings.resources
        placed = state.placed.setdefault(worker, [])
        if len(placed) >= self.settings.per_worker:
            return False
        if state.kept_state and any(numbers for other, numbers in state.placed.items() if other != worker):
            return False  # the search has got more workers, but its trials depend on each other
        if resources and not self._pruner and (state.stopping or state.to_stop):
            return False  # the searcher could continue a trial that still holds its resources
        while not state.queued:
            if state.ended_by or (segment := self.searcher.next()) is None:
                self._lacks_trials = not is_config_pending()
                return False
            self._lacks_trials = False
            self._queue_segment(segment)
            if segment.trial in self.steering.stopped:  # an advisor has continued it
                self._follow_orders()
        active = state.active[state.queued[0]]
        if resources is not None and active.allocation is not None:
            others = [allocation for other in placed if (allocation := state.active[other].allocation)]
            if not resources.allocate(active.allocation, others, state.retired_gpus.get(worker, ())):
                return False
        active.worker, active.seconds, active.progressed_s = worker, 0.0, 0.0
        state.trials[state.queued[0]].note_continuation()
        placed.append(state.queued.pop(0))
        items.append(self._make_work(RUN_TRIAL, placed[-1], worker, start=True))
        return True

    def _queue_segment(self, segment: Segment) -> None:
        state, number, source = self._state, segment.trial, segment.source
        if number in self.steering.stopped:
            state.trials[number].cause = state.trials[number].cause or STOPPED_BY_ORDER
            self._withdraw(number)
            return
        checkpoint = state.checkpoints.get(source.trial) if source else None
        if source and not checkpoint and (source.trial != number or self.settings.needs_checkpoints):
            raise RunFailed(
                f"search.method copies checkpoints between trials, but trial {source.trial} saved none. Pass a folder "
                "to ripieno.report(metrics, checkpoint=…), and start from ripieno.get_checkpoint()"
            )
        continues = source.trial == number if source else not self.settings.needs_checkpoints
        if (trial := state.trials.get(number)) is None:
            state.trials[number] = Trial(self.settings.round_config(segment.config), state.now_s)
        elif continues and (trial.status is Status.DONE or trial.epochs >= segment.end * (1 - BUDGET_TOLERANCE)):
            self.searcher.told(number, trial.score)
            return
        else:
            self._reopen(trial)
            trial.config = self.settings.round_config(segment.config)
            if source and not continues:
                trial.points = list(state.trials[source.trial].points)
        end = segment.end * (1 - BUDGET_TOLERANCE) if segment.end < self.settings.max_step < inf else None
        standing = self._pruner.admit() if self._pruner else None
        self._queue_trial(number, ActiveTrial(end, standing, checkpoint=checkpoint))

    def _make_work(self, kind: str, number: int, worker: str, start: bool = False) -> Work:
        state, settings = self._state, self.settings
        params: dict[str, Json] = {"trial": number}
        wait_s, inputs = PROGRESS_S, dict(settings.inputs) if start else {}
        if kind == RUN_TRIAL:
            active = state.active[number]
            until = min(active.end or inf, self._find_next_comparison(active))
            # a worker with a queue would start its next trial as soon as this work item ends
            queues = settings.resources is None and settings.per_worker > 1
            timeout_s = settings.timeout_s
            wait_s = (timeout_s or NO_TIMEOUT_S) if queues else PROGRESS_S
            params |= {"until": until if until < inf else None, "wait_s": wait_s, "timeout_s": timeout_s or None}
            if active.is_pruned:
                params["prune"] = True
            if start:
                params["config"] = state.trials[number].config
                if (seed := state.trials[number].seed) is not None:
                    params["seed"] = seed
                if state.kept_state:
                    params[STATE] = state.kept_state
                if saved := active.checkpoint:
                    if is_checkpoint_path(saved.ref):
                        params[CHECKPOINT] = saved.ref
                    else:
                        inputs[CHECKPOINT] = saved.ref
                    params["resume"] = [saved.step, saved.metrics, settings.needs_checkpoints]
                elif (trial := state.trials[number]).score > WORST:
                    params["reported"] = [{**trial.others, settings.metric: self.to_value(trial.score)}, trial.epochs]
                if isinstance(self.searcher, OptunaStudy):
                    params["study"] = self.searcher.describe(number, state.trials, state.front)
                if active.allocation is not None:
                    params |= {"cpu": active.allocation.cpu, "gpus": list(active.allocation.gpus)}
                elif worker in state.to_stop:  # send the stop request along, which saves a work item
                    params["stop"] = state.to_stop.pop(worker)
        state.next_id += 1
        return Work(
            state.next_id - 1, 0, kind, inputs, params, Place(worker), late=Late.KEEP, timeout_s=wait_s + WORKER_SLACK_S
        )

    def _find_next_comparison(self, active: ActiveTrial) -> float:
        return self._pruner.find_next_step(active.standing) if self._pruner and active.standing else inf

    def _replay_comparisons(self, trial: Trial) -> None:
        """Show the pruner the learning curve of an earlier search's trial."""
        if pruner := self._pruner:
            standing = pruner.admit()
            for step, value in trial.points:
                if step >= pruner.find_next_step(standing):
                    pruner.compare(standing, step, to_score(value, self.settings.mode))

    # -- results ------------------------------------------------------------------------------------------------------

    def _handle_result(self, number: int, result: Result) -> None:
        state, failure = self._state, result.failure
        trial, active = state.trials[number], state.active[number]
        value = self._record_metrics(number, result)
        if self.settings.resources is not None:
            retired = (name.removeprefix(RETIRED_GPU) for name in result.metrics if name.startswith(RETIRED_GPU))
            state.retired_gpus[result.worker] = sorted(map(int, retired))
        if failure is not None and failure.cause not in (Cause.USER_ERROR, Cause.UNFIT):
            if trial.epochs > active.lost_at:
                active.losses, active.lost_at = 0, trial.epochs
            active.losses += failure.cause is not Cause.PREEMPTED
            if active.losses < MAX_LOSSES:
                state.placed[active.worker].remove(number)
                state.queued.append(number)
                return
            failure = failure._replace(message=f"{failure.cause}: {failure.message}")
        if failure is not None or result.metrics[ENDED]:
            self._release(number)
            self._end_trial(number, active, Status.STOPPED if PRUNED in result.metrics else Status.DONE, failure, value)
        elif self._is_ordered_to_stop(number) and not active.is_ending:
            self._stop_process(number)
            self._end_by_order(number, active)
        elif self._should_continue(number, value, has_saved=has_checkpoint(result)):
            state.continuing.append(number)
            self._warn_of_silence(number, active)
        else:
            self._stop_process(number)
            self._mark_interrupted(trial)
            self._end_trial(number, active, Status.STOPPED, None, value)

    def _stop_process(self, number: int) -> None:
        self._state.to_stop.setdefault(self._state.active[number].worker, []).append(number)
        if self.settings.resources is None:  # the worker stops this trial before it starts the next
            self._release(number)

    def _record_metrics(self, number: int, result: Result) -> float | None:
        """Record a result's values. Return the latest value of the main metric, or None if there is none yet."""
        state, metrics = self._state, result.metrics
        trial = state.trials[number]
        active = state.active[number]
        trial.ended_s, trial.worker = result.received_s, result.worker
        if SECONDS not in metrics:
            return None
        if not active.seconds:  # the first result of this attempt
            trial.epochs = active.checkpoint.step if active.checkpoint else 0.0
            trial.points = [point for point in trial.points if active.checkpoint and point[0] <= trial.epochs]
        ref = result.outputs.get(CHECKPOINT)
        if result.report:
            details = msgspec.msgpack.decode(result.report, type=TrialDetails)
            self._record_details(number, details)
            ref = ref or Ref(details.checkpoint)
        elapsed_s, active.seconds = metrics[SECONDS] - active.seconds, metrics[SECONDS]
        trial.seconds += elapsed_s
        state.gpu_s += elapsed_s * (active.allocation.gpu if active.allocation else self.settings.gpus)
        names = sorted(metrics)
        trial.others = {name.removeprefix(METRIC): metrics[name] for name in names if name.startswith(METRIC)}
        if points := sorted(
            (float(name.removeprefix(POINT)), metrics[name]) for name in names if name.startswith(POINT)
        ):
            state.steps += max(0.0, points[-1][0] - trial.epochs)
            trial.epochs, active.progressed_s = points[-1][0], active.seconds
            while trial.points and trial.points[-1][0] >= points[0][0]:  # it did not load its checkpoint
                trial.points.pop()
            trial.points += [point for point in points if isfinite(point[1])]
            thin_points(trial.points)
        if ref:
            active.checkpoint = SavedCheckpoint(ref, trial.epochs, dict(trial.others), trial.config)
        value = trial.others.pop(self.settings.metric, None)
        trial.score = WORST if value is None else to_score(value, self.settings.mode)
        return value

    def _record_details(self, number: int, details: TrialDetails) -> None:
        self._state.trials[number].add_details(details)
        self._state.active[number].is_ending |= "last" in details.requests
        if isinstance(self.searcher, OptunaStudy):
            self.searcher.record_details(number, details)

    def _record_state(self, details: _StateDetails) -> None:
        """Note the objective's new state. Raises RunFailed if it cannot be kept."""
        state = self._state
        state.changed_state = state.changed_state or ", ".join(details.changed)
        state.kept_state = details.state or state.kept_state
        if details.refusal and not state.changed_state:
            raise RunFailed(details.refusal)

    def _should_continue(self, number: int, value: float | None, *, has_saved: bool) -> bool:
        state = self._state
        trial, active = state.trials[number], state.active[number]
        if value is None or active.is_ending:
            return True
        may_pause = not self.settings.needs_checkpoints or (has_saved and trial.epochs < self.settings.max_step)
        if (state.ended_by and not active.is_repeated) or (trial.epochs >= (active.end or inf) and may_pause):
            return False
        if self._pruner is None or active.standing is None or trial.epochs < self._find_next_comparison(active):
            return True
        promising = self._pruner.compare(active.standing, trial.epochs, trial.score) and trial.score > WORST
        if promising or trial.epochs in (state.last_step, self.settings.max_step):  # it is about to end anyway
            return True
        if isinstance(self.searcher, OptunaStudy):
            active.is_pruned, active.standing = True, None
        return active.is_pruned

    def _warn_of_silence(self, number: int, active: ActiveTrial) -> None:
        state, silent_s = self._state, active.seconds - active.progressed_s
        if not self.settings.timeout_s and silent_s > max(MIN_TIMEOUT_S, PATIENCE * (state.longest_s or inf)):
            active.progressed_s = inf
            state.warnings = [
                Warn.WAITING.text(
                    f"trial {number} has reported nothing for {silent_s:.0f} s and may hang; times.hard_deadline_s "
                    "limits the time of a trial"
                )
            ]

    def _release(self, number: int) -> None:
        self._state.placed[self._state.active.pop(number).worker].remove(number)
