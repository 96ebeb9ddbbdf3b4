"""The execution of an objective's work items. A trial's process lives on from one of its work items to the next."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from math import inf, isfinite
from threading import Lock
from time import monotonic
from typing import Any

from ripieno.cluster.text_sanitizing import MAX_MESSAGE_CHARS, MAX_REASON_CHARS, sanitize_text
from ripieno.orchestrator.core.event_and_action_types import Cause, Failure, Ref, Work
from ripieno.orchestrator.search_objectives.objective_function_runner import Failed, FunctionSource, Returned
from ripieno.orchestrator.search_objectives.trial_api import METRICS_PREFIX, UNNAMED, Report, Trial
from ripieno.orchestrator.search_objectives.trial_processes import (
    CommandProcess,
    FunctionProcess,
    LoadFailed,
    build_arguments,
)
from ripieno.orchestrator.searching.objective_function_trial_requests import (
    ENDED,
    METRIC,
    POINT,
    SECONDS,
    STOP_TRIAL,
    thin_points,
)
from ripieno.orchestrator.worker_pools.executor_interface import WorkFailed

MAX_METRICS = 1000
LONGEST_WAIT_S = 3600.0
THREAD_VARIABLES = ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS")
VISIBLE_GPUS = "CUDA_VISIBLE_DEVICES"


@dataclass(frozen=True, slots=True)
class ObjectiveSettings:
    """A worker's settings for running trials.

    Attributes:
        function: The spec's `search.objective`, or "" for a command.
        parameters: All names in the search space.
        bare_numbers: A number without a name counts as `metric`.
        max_step: A trial that reports a later step is over.
        folders: Folders that the worker adds to its import path, which a function's process inherits.
        folder: The working directory, if it exists on the worker's host.
        trials_folder: The parent of the trials' own folders.
    """

    function: str
    command: tuple[str, ...]
    parameters: tuple[str, ...]
    metric: str
    bare_numbers: bool
    max_step: float
    folders: tuple[str, ...]
    folder: str
    trials_folder: str


@dataclass(slots=True)
class _Running:
    """A started trial. `metrics` has the latest value of each, and `points` those of the main metric not yet sent."""

    number: int
    process: FunctionProcess | CommandProcess
    started_s: float = field(default_factory=monotonic)
    step: float = 0.0
    metrics: dict[str, float] = field(default_factory=dict)
    points: list[tuple[float, float]] = field(default_factory=list)


class ObjectiveExecutor:
    """Runs the items of `searching.objective_function_trial_requests`. Different trials may run on different threads.

    Args:
        read_pickle: Returns the pickled function that a work item has as its input.
        in_process: Run functions on threads of this process, for debugging.
    """

    def __init__(
        self, settings: ObjectiveSettings, read_pickle: Callable[[Ref], bytes], *, in_process: bool = False
    ) -> None:
        self._settings, self._read_pickle, self._in_process = settings, read_pickle, in_process
        self._running: dict[int, _Running] = {}
        self._idle: list[FunctionProcess] = []
        self._idle_lock = Lock()

    def execute(self, work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
        """Start, continue or stop a trial. Raises WorkFailed, with the metrics so far, if the trial fails."""
        params: Mapping[str, Any] = work.params
        number = params["trial"]
        if work.kind == STOP_TRIAL or "config" in params:
            for stopped in (*params.get("stop", ()), number):
                self._end(stopped, stop=True)
            if work.kind == STOP_TRIAL:
                return {}, {}
            self._running[number] = _Running(number, self._start(work))
        if (trial := self._running.get(number)) is None:
            raise WorkFailed(
                Failure(Cause.PREEMPTED, "the trial was lost when its worker restarted; Ripieno runs it again")
            )
        failure, ended = self._advance(
            trial, params["until"] or inf, params["wait_s"] or inf, params["timeout_s"] or inf
        )
        metrics = {SECONDS: monotonic() - trial.started_s, ENDED: float(ended)}
        metrics |= {f"{METRIC}{name}": value for name, value in trial.metrics.items()}
        metrics |= {f"{POINT}{step!r}": value for step, value in trial.points}
        trial.points.clear()
        if failure is not None:
            raise WorkFailed(failure, metrics)
        return {}, metrics

    def close(self) -> None:
        """End all processes."""
        for number in list(self._running):
            self._end(number, stop=True)
        while self._idle:
            self._idle.pop().close()

    def _start(self, work: Work) -> FunctionProcess | CommandProcess:
        params: Mapping[str, Any] = work.params
        settings, environment = self._settings, _build_environment(params)
        trial = Trial(params["trial"], f"{settings.trials_folder}/{params['trial']}")
        try:
            if settings.command:
                arguments = build_arguments(settings.command, params["config"], settings.parameters)
                return CommandProcess(arguments, trial, environment)
            if (process := self._take_idle(environment)) is None:
                pickled = b"".join(map(self._read_pickle, work.inputs.values()))
                source = FunctionSource(settings.function, pickled)
                process = FunctionProcess(source, environment, in_process=self._in_process)
        except (LoadFailed, OSError) as error:
            failed = error.failed if isinstance(error, LoadFailed) else Failed(str(error))
            message = f"the objective cannot be started: {failed.message}"
            raise WorkFailed(_to_failure(Cause.UNFIT, failed._replace(message=message))) from None
        process.start(trial, dict(params["config"]))
        return process

    def _take_idle(self, environment: Mapping[str, str]) -> FunctionProcess | None:
        """Return an idle process with this environment. If there is none, end the others to free their memory."""
        with self._idle_lock:
            for process in self._idle:
                if process.environment == environment and not process.has_exited():
                    self._idle.remove(process)
                    return process
            others, self._idle = self._idle, []
        for process in others:
            process.close()
        return None

    def _end(self, number: int, *, stop: bool) -> None:
        if (trial := self._running.pop(number, None)) is None:
            return
        if stop:
            trial.process.stop()
        if isinstance(trial.process, FunctionProcess) and trial.process.alive:
            with self._idle_lock:
                self._idle.append(trial.process)

    def _advance(self, trial: _Running, until: float, wait_s: float, timeout_s: float) -> tuple[Failure | None, bool]:
        """Run a trial until step `until`, its end, or for `wait_s`. Return its failure, and whether it has ended."""
        overdue_s = inf if self._in_process else trial.started_s + timeout_s
        deadline_s = min(monotonic() + wait_s, overdue_s)
        while True:
            message = trial.process.receive(min(deadline_s - monotonic(), LONGEST_WAIT_S))
            if isinstance(message, Failed):
                self._end(trial.number, stop=isinstance(trial.process, CommandProcess))
                return _to_failure(Cause.USER_ERROR, message), True
            if isinstance(message, Returned):
                self._end(trial.number, stop=False)
                return self._merge_metrics(trial, message.metrics) or self._require_metric(trial), True
            if message is not None:
                if (step := self._find_step(trial, message)) is not None and step > self._settings.max_step:
                    self._end(trial.number, stop=True)
                    return self._require_metric(trial), True
                if failure := self._merge_metrics(trial, message.metrics):
                    self._end(trial.number, stop=True)
                    return failure, True
                if step is not None:
                    trial.step = step
                    trial.points.append((step, trial.metrics[self._settings.metric]))
                    thin_points(trial.points)
                    if step >= until:
                        return None, False
            if monotonic() >= overdue_s:
                self._end(trial.number, stop=True)
                reason = f"timeout: the trial did not end within {timeout_s:g} s; times.hard_deadline_s sets this limit"
                return Failure(Cause.USER_ERROR, reason), True
            if monotonic() >= deadline_s:
                return None, False

    def _find_step(self, trial: _Running, report: Report) -> float | None:
        """Return the step of a report, or None if it lacks the search's metric."""
        if self._settings.metric not in report.metrics and UNNAMED not in report.metrics:
            return None
        return trial.step + 1 if report.step is None else report.step

    def _merge_metrics(self, trial: _Running, metrics: dict[str, float]) -> Failure | None:
        """Record the latest metrics, and return a failure if they are unusable."""
        if UNNAMED in metrics:
            if not self._settings.bare_numbers:
                reason = (
                    "the objective's result is a number without a name, so Ripieno cannot tell whether lower or higher "
                    "is better. Set search.mode to min or max"
                )
                return Failure(Cause.UNFIT, reason)
            metrics[self._settings.metric] = metrics.pop(UNNAMED)
        if len(trial.metrics.keys() | metrics.keys()) > MAX_METRICS:
            return Failure(Cause.UNFIT, f"the objective reported more than {MAX_METRICS:,} metrics. Report fewer")
        trial.metrics.update(metrics)
        return None

    def _require_metric(self, trial: _Running) -> Failure | None:
        metric = self._settings.metric
        if metric in trial.metrics:
            return None
        if trial.metrics:
            fix = (
                "Set search.metric to one of the metrics that the objective reported: "
                f"{', '.join(sorted(trial.metrics))}"
            )
        elif self._settings.command:
            fix = f'Print a line such as {METRICS_PREFIX} {{"{metric}": 0.5}} to stdout'
        else:
            fix = f'Return the metric, as in {{"{metric}": 0.5}}, or pass it to ripieno.report'
        if isfinite(self._settings.max_step):
            metric += f" by step {self._settings.max_step:g} (search.epochs)"
        return _to_failure(Cause.UNFIT, Failed(f"the objective did not report the metric {metric}. {fix}"))


def _build_environment(params: Mapping[str, Any]) -> dict[str, str]:
    """Return the variables that confine a trial to its share of the worker's cores and GPUs."""
    if "cpu" not in params:
        return {}
    visible = os.environ.get(VISIBLE_GPUS, "").split(",")
    gpus = ",".join(visible[index] if any(visible) else str(index) for index in params["gpus"])
    return {**dict.fromkeys(THREAD_VARIABLES, str(max(1, int(params["cpu"])))), VISIBLE_GPUS: gpus}


def _to_failure(cause: Cause, failed: Failed) -> Failure:
    message, traceback = sanitize_text(failed.message, MAX_REASON_CHARS), failed.traceback[-MAX_MESSAGE_CHARS:]
    return Failure(cause, message, sanitize_text(traceback))
