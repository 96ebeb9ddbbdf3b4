"""The `search` strategy for a function or command, whose trials stay on one worker and have no weights."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf, isfinite, nan
from typing import Any

from msgspec import Struct

from ripieno.orchestrator.core.event_and_action_types import (
    ANY,
    Cause,
    Failure,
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
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.searching.full_budget_searcher import FullBudgetSearcher
from ripieno.orchestrator.searching.objective_function_trial_requests import (
    ENDED,
    METRIC,
    POINT,
    RUN_TRIAL,
    SECONDS,
    STOP_TRIAL,
    thin_points,
)
from ripieno.orchestrator.searching.pruners import Comparisons, Pruner, PruningState
from ripieno.orchestrator.searching.searcher_interface import Searcher, Segment
from ripieno.orchestrator.searching.successive_halving_brackets import BUDGET_TOLERANCE
from ripieno.orchestrator.searching.trial_resources import Allocation, TrialResources
from ripieno.orchestrator.searching.trial_score import WORST, Mode, Scores, add_to_front, to_score
from ripieno.orchestrator.verbs.search.strategy.checkpointed_trial_training import MIN_TIMEOUT_S, PATIENCE
from ripieno.orchestrator.verbs.search.strategy.trial_records import Status, Trial, count_causes

PROGRESS_S = 5.0
"""Interval at which a running trial's values are journaled, and limits are applied to it."""

WORKER_SLACK_S = 900.0  # a worker enforces timeouts itself, and may have to import the objective first
MAX_LOSSES = 3  # workers that a trial may lose before it fails
MAX_UNUSABLE_TRIALS = 10  # trials that cannot start or lack the metric, before any has a value, fail the search


@dataclass(frozen=True, slots=True)
class ObjectiveSearchSettings:
    """Settings of a search over a function or command. For the limits, see `SearchSettings`.

    Attributes:
        max_step: The length of a trial in steps; may be inf.
        inputs: The inputs of a work item that starts a trial.
        per_worker: The number of trials that a worker holds at a time.
        resources: If set, a worker runs as many of its trials at once as fit. Otherwise it runs them in turn.
        timeout_s: The time limit of a trial. If None, it is derived from the longest trial so far.
    """

    metric: str
    mode: Mode
    objectives: Mapping[str, Mode] = field(default_factory=dict)
    max_step: float = inf
    inputs: Mapping[str, Ref] = field(default_factory=dict)
    per_worker: int = 1
    resources: TrialResources | None = None
    timeout_s: float | None = None
    budget_s: float = inf
    budget_steps: float = inf
    budget_gpu_s: float = inf
    gpus: float = 0.0
    patience: int = 0
    may_fail: float = inf


class ActiveTrial(Struct):
    """A trial that waits for a worker or runs.

    Attributes:
        end: The step at which the searcher wants it to stop; None to let it finish.
        seconds: The duration of its current attempt so far.
        losses: The number of workers that were lost while running it.
    """

    end: float | None
    standing: PruningState | None = None
    allocation: Allocation | None = None
    worker: str = ANY
    seconds: float = 0.0
    losses: int = 0


class State(Struct):
    """The state of `ObjectiveTrials`, apart from its searcher and pruner.

    In `trials`, `epochs` is the latest step, `score` is the latest, and `others` has the latest value of other metrics.
    """

    trials: dict[int, Trial] = {}
    active: dict[int, ActiveTrial] = {}
    queued: list[int] = []  # active trials without a worker, oldest first
    placed: dict[str, list[int]] = {}  # the other active trials, by worker
    continuing: list[int] = []  # trials whose next work item is due
    to_stop: dict[str, list[int]] = {}  # by worker
    stopping: int = 0  # outstanding work items that stop a trial
    next_id: int = 0
    now_s: float = 0.0
    ended: int = 0  # number of trials that have ended
    stopped: int = 0
    failed: int = 0
    unusable: int = 0
    best: int = -1
    ended_at_best: int = 0
    front: dict[int, Scores] = {}
    steps: float = 0.0
    gpu_s: float = 0.0
    longest_s: float | None = None  # longest duration among the trials that ran to completion
    last_step: float = 0.0  # highest step among those trials
    ended_by: str = ""
    traceback: str = ""  # the latest traceback of a failed trial


class ObjectiveTrials:
    """Runs a searcher's trials, and stops those that the pruner rejects.

    A trial that loses its worker starts again. So does one that the searcher continues after it was stopped.
    Cost: O(1) per work item, plus O(workers) per event batch.
    """

    def __init__(self, settings: ObjectiveSearchSettings, searcher: Searcher, pruner: Pruner | None = None) -> None:
        self.settings, self.searcher, self._pruner = settings, searcher, pruner
        self._state = State()

    def ask(self, idle: WorkerAvailability) -> Sequence[Work]:
        state = self._state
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
        return items

    def tell(self, results: Sequence[WorkResult]) -> Sequence[Row]:
        state, ended = self._state, self._state.ended
        latest: dict[str, float] = {}
        for work, result, _ in results:
            state.now_s = max(state.now_s, result.received_s)
            number: Any = work.params["trial"]
            if work.kind == RUN_TRIAL:
                self._handle_result(number, result)
                if (trial := state.trials[number]).status is not Status.RUNNING and trial.score > WORST:
                    latest[f"trial_{self.settings.metric}"] = self.to_value(trial.score)
            else:
                state.stopping -= 1
                if self.settings.resources is not None:
                    self._release(number)
        self._check_limits()
        if state.ended == ended:
            return ()
        progress = {"trials": float(state.ended), "stopped_early": float(state.stopped), "failed": float(state.failed)}
        return [Row(state.ended, {**progress, **latest, **self._get_best_metric()}, frequent=not self.finished)]

    def stop(self) -> None:
        """Start no more trials."""
        self._state.ended_by = self._state.ended_by or "a request to stop"
        self._check_limits()

    def may_ask(self, worker: str) -> bool:
        return False  # no result waits for another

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
    def model(self) -> None:
        return None

    @property
    def final_metrics(self) -> Mapping[str, float] | None:
        return self._get_best_metric() if self.finished else None

    @property
    def signals(self) -> Mapping[str, float]:
        return {}

    @property
    def progress(self) -> State:
        """The trials so far. Do not modify them."""
        return self._state

    def list_live_refs(self) -> Iterable[Ref]:
        return self.settings.inputs.values()

    @property
    def state(self) -> tuple[State, Any, Comparisons]:
        return self._state, self.searcher.state, self._pruner.state if self._pruner else Comparisons()

    @state.setter
    def state(self, state: tuple[State, Any, Comparisons]) -> None:
        self._state, self.searcher.state, comparisons = state
        if self._pruner:
            self._pruner.state = comparisons

    def rank(self, number: int) -> tuple[float, float, int]:
        """Return a sort key, lowest for the best trial. Finished trials come first, then stopped ones by length."""
        trial = self._state.trials[number]
        return -inf if trial.status is Status.DONE else -trial.epochs, -trial.score, number

    def to_value(self, score: float) -> float:
        """Convert a score back to the metric's value."""
        return score if self.settings.mode == "max" else -score

    def _get_best_metric(self) -> dict[str, float]:
        best = self._state.trials.get(self._state.best)
        return (
            {} if best is None or best.score == WORST else {f"best_{self.settings.metric}": self.to_value(best.score)}
        )

    # -- requests -----------------------------------------------------------------------------------------------------

    def _start_trial(self, worker: str, items: list[Work]) -> bool:
        """Start the oldest queued trial, or a new one, on this worker. Return False if none is ready or fits."""
        state, resources = self._state, self.settings.resources
        placed = state.placed.setdefault(worker, [])
        if len(placed) >= self.settings.per_worker:
            return False
        while not state.queued:
            if state.ended_by or (segment := self.searcher.next()) is None:
                return False
            self._queue_segment(segment)
        active = state.active[state.queued[0]]
        if resources is not None and active.allocation is not None:
            others = [allocation for other in placed if (allocation := state.active[other].allocation)]
            if not resources.allocate(active.allocation, others):
                return False
        active.worker, active.seconds = worker, 0.0
        placed.append(state.queued.pop(0))
        items.append(self._make_work(RUN_TRIAL, placed[-1], worker, start=True))
        return True

    def _queue_segment(self, segment: Segment) -> None:
        state, number = self._state, segment.trial
        if segment.source is not None and segment.source.trial != number:
            raise RunFailed(
                "search.method copies weights between trials, but Ripieno cannot access the weights when the objective "
                "is a function or a command. Use another method, or define the training as a Task"
            )
        if (trial := state.trials.get(number)) is None:
            trial = state.trials[number] = Trial(dict(segment.config), state.now_s)
        elif trial.status is Status.DONE or trial.epochs >= segment.end * (1 - BUDGET_TOLERANCE):
            self.searcher.told(number, trial.score)
            return
        else:
            state.ended, state.stopped, trial.status = state.ended - 1, state.stopped - 1, Status.RUNNING
        end = segment.end * (1 - BUDGET_TOLERANCE) if segment.end < self.settings.max_step < inf else None
        active = state.active[number] = ActiveTrial(end, self._pruner.admit() if self._pruner else None)
        try:
            active.allocation = self.settings.resources.request(trial.config) if self.settings.resources else None
        except ValueError as error:
            del state.active[number]
            self._end_trial(number, Status.FAILED, Failure(Cause.UNFIT, str(error)))
        else:
            state.queued.append(number)

    def _make_work(self, kind: str, number: int, worker: str, start: bool = False) -> Work:
        state, settings = self._state, self.settings
        params: dict[str, Json] = {"trial": number}
        wait_s = PROGRESS_S
        if kind == RUN_TRIAL:
            active = state.active[number]
            until = min(active.end or inf, self._find_next_comparison(active))
            # a worker with a queue would start its next trial as soon as this work item ends
            queues = settings.resources is None and settings.per_worker > 1
            learned = state.longest_s is not None or queues
            timeout_s = settings.timeout_s or (
                max(MIN_TIMEOUT_S, PATIENCE * (state.longest_s or 0.0)) if learned else 0.0
            )
            wait_s = timeout_s if queues else PROGRESS_S
            params |= {"until": until if until < inf else None, "wait_s": wait_s, "timeout_s": timeout_s or None}
            if start:
                params["config"] = state.trials[number].config
                if active.allocation is not None:
                    params |= {"cpu": active.allocation.cpu, "gpus": list(active.allocation.gpus)}
                elif worker in state.to_stop:  # send the stop request along, which saves a work item
                    params["stop"] = state.to_stop.pop(worker)
        state.next_id += 1
        inputs = settings.inputs if start else {}
        return Work(
            state.next_id - 1, 0, kind, inputs, params, Place(worker), late=Late.KEEP, timeout_s=wait_s + WORKER_SLACK_S
        )

    def _find_next_comparison(self, active: ActiveTrial) -> float:
        return self._pruner.find_next_step(active.standing) if self._pruner and active.standing else inf

    # -- results ------------------------------------------------------------------------------------------------------

    def _handle_result(self, number: int, result: Result) -> None:
        state, failure = self._state, result.failure
        trial, active = state.trials[number], state.active[number]
        value = self._record_metrics(trial, active, result)
        if failure is not None and failure.cause not in (Cause.USER_ERROR, Cause.UNFIT):
            active.losses += failure.cause is not Cause.PREEMPTED
            if active.losses < MAX_LOSSES:
                state.placed[active.worker].remove(number)
                state.queued.append(number)
                return
            failure = failure._replace(message=f"{failure.cause}: {failure.message}")
        if failure is not None or result.metrics[ENDED]:
            self._release(number)
            self._end_trial(number, Status.DONE if failure is None else Status.FAILED, failure, value)
        elif self._should_continue(trial, active, value):
            state.continuing.append(number)
        else:
            state.to_stop.setdefault(active.worker, []).append(number)
            if self.settings.resources is None:  # the worker stops this trial before it starts the next
                self._release(number)
            self._end_trial(number, Status.STOPPED, None, value)

    def _record_metrics(self, trial: Trial, active: ActiveTrial, result: Result) -> float | None:
        """Record a result's values. Return the latest value of the main metric, or None if there is none yet."""
        state, metrics = self._state, result.metrics
        trial.ended_s, trial.worker = result.received_s, result.worker
        if SECONDS not in metrics:
            return None
        if not active.seconds:  # the first result of this attempt
            trial.points, trial.epochs = [], 0.0
        elapsed_s, active.seconds = metrics[SECONDS] - active.seconds, metrics[SECONDS]
        trial.seconds += elapsed_s
        state.gpu_s += elapsed_s * (active.allocation.gpu if active.allocation else self.settings.gpus)
        names = sorted(metrics)
        trial.others = {name.removeprefix(METRIC): metrics[name] for name in names if name.startswith(METRIC)}
        if points := sorted(
            (float(name.removeprefix(POINT)), metrics[name]) for name in names if name.startswith(POINT)
        ):
            state.steps += max(0.0, points[-1][0] - trial.epochs)
            trial.epochs = points[-1][0]
            trial.points += [point for point in points if isfinite(point[1])]
            thin_points(trial.points)
        value = trial.others.pop(self.settings.metric, None)
        trial.score = WORST if value is None else to_score(value, self.settings.mode)
        return value

    def _should_continue(self, trial: Trial, active: ActiveTrial, value: float | None) -> bool:
        state = self._state
        if value is None:
            return True
        if state.ended_by or trial.epochs >= (active.end or inf):
            return False
        if self._pruner is None or active.standing is None or trial.epochs < self._find_next_comparison(active):
            return True
        promising = self._pruner.compare(active.standing, trial.epochs, trial.score) and trial.score > WORST
        return promising or trial.epochs in (state.last_step, self.settings.max_step)  # it is about to end anyway

    def _release(self, number: int) -> None:
        self._state.placed[self._state.active.pop(number).worker].remove(number)

    def _end_trial(self, number: int, status: Status, failure: Failure | None, value: float | None = None) -> None:
        """Record the end of a trial and tell the searcher. Raises RunFailed."""
        state, settings, trial = self._state, self.settings, self._state.trials[number]
        known = {SECONDS: trial.seconds, **trial.others}
        if failure is None and (missing := [name for name in settings.objectives if name not in known]):
            failure = Failure(
                Cause.UNFIT,
                f"the objective did not report {missing[0]}, which is listed in search.objectives. "
                "Report it, or remove it from that list",
            )
        state.ended += 1
        if failure is not None:
            self._discard(number, Status.FAILED, failure.message)
            self.searcher.failed(number)
            self._count_failure(number, failure)
            return
        values = {
            settings.metric: nan if value is None else value,
            **{name: known[name] for name in settings.objectives},
        }
        if diverged := [f"{name} was {value}" for name, value in values.items() if not isfinite(value)]:
            self._discard(number, Status.DIVERGED, diverged[0])
            self.searcher.told(number, WORST)
            return
        trial.status = status
        if status is Status.DONE:
            state.longest_s = max(state.longest_s or 0.0, trial.seconds)
            state.last_step = max(state.last_step, trial.epochs)
        else:
            state.stopped += 1
        if settings.objectives and isinstance(self.searcher, FullBudgetSearcher):
            others = [to_score(known[name], mode) for name, mode in settings.objectives.items()]
            self.searcher.told(number, trial.score, *others)
            add_to_front(state.front, number, (trial.score, *others))
        else:
            self.searcher.told(number, trial.score)
        if state.best < 0 or self.rank(number) <= self.rank(state.best):
            state.best, state.ended_at_best = number, state.ended

    def _discard(self, number: int, status: Status, cause: str) -> None:
        state, trial = self._state, self._state.trials[number]
        trial.status, trial.score, trial.cause = status, WORST, cause
        if state.best == number:  # it ran again, for more steps
            state.best = min(
                (other for other in state.trials if state.trials[other].score > WORST), key=self.rank, default=-1
            )

    def _count_failure(self, number: int, failure: Failure) -> None:
        state, may_fail = self._state, self.settings.may_fail
        state.failed += 1
        state.unusable += failure.cause is Cause.UNFIT
        state.traceback = failure.traceback or state.traceback
        if state.failed > may_fail:
            reason = (
                f"{state.failed} trials failed, more than search.max_failed_trials = {may_fail:g}; "
                "fix the error or raise this limit"
            )
            raise RunFailed(f"{reason}; trial {number}: {failure.message}", traceback=failure.traceback)
        if state.best < 0 and state.unusable >= MAX_UNUSABLE_TRIALS:
            self._fail_unusable()

    def _check_limits(self) -> None:
        """End the search if it has reached a limit. Raise RunFailed if it is over and no trial is usable."""
        state, settings = self._state, self.settings
        start_s = state.trials[0].began_s if 0 in state.trials else state.now_s
        budgets = (
            (state.now_s - start_s, settings.budget_s, "s"),
            (state.steps, settings.budget_steps, "steps"),
            (state.gpu_s, settings.budget_gpu_s, "GPU-seconds"),
        )
        if not state.ended_by and not self.searcher.finished:
            if spent := [f"its budget of {budget:g} {unit}" for used, budget, unit in budgets if used >= budget]:
                state.ended_by = spent[0]
            elif settings.patience and state.ended - state.ended_at_best >= settings.patience:
                state.ended_by = f"{settings.patience} trials without improvement"
        while state.ended_by and state.queued:
            number = state.queued.pop()
            del state.active[number]
            state.trials[number].status = Status.STOPPED
        if self.finished and state.best < 0:
            self._fail_unusable()

    def _fail_unusable(self) -> None:
        state = self._state
        causes = "; ".join(count_causes(state.trials.values(), (Status.FAILED, Status.DIVERGED))) or state.ended_by
        raise RunFailed(f"none of the {state.ended} trials is usable: {causes}", traceback=state.traceback)
