"""An engine's measures of the work that a stop would lose now. All times are on the run's clock."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

from ripieno.orchestrator.engine.core.messages import (
    AUTOSAVE_AGE,
    AUTOSAVE_DURATION,
    AUTOSAVES,
    COMMAND,
    KILLED,
    Actions,
    EventBatch,
    Result,
    Work,
)
from ripieno.orchestrator.engine.core.objective_function_trial_requests import RUN_TRIAL, has_checkpoint


class UnsavedWork:
    """The measure of a run that loses everything. The engine's thread updates it, and another may read it.

    Attributes:
        save_s: The time that a script's automatic checkpoint would take at a stop, if it would write one.
    """

    save_s: float | None = None

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        """Follow the run's events."""

    def note_save(self, saved_s: float) -> None:
        """Note that a command has reported a checkpoint."""

    def note_autosave(self, result: Result) -> None:
        """Note what a command's node says of its automatic checkpoints, if anything."""

    def list_unsaved_s(self, now_s: float, workers: int) -> Sequence[float]:
        """Return the seconds that each busy worker would lose. Infinity stands for all since the engine started."""
        return [inf]


class WorkInFlight(UnsavedWork):
    """A stop loses the work items that have not ended."""

    def __init__(self) -> None:
        self._running: dict[tuple[int, int], tuple[str, Work, float]] = {}  # by work ID and attempt

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        for event in batch.events:
            if isinstance(event, Result) and (ended := self._running.pop((event.work_id, event.attempt), None)):
                self._note_result(ended[1], event)
        for work, worker, attempt in actions.submit:
            self._running[work.id, attempt] = worker, work, self._find_last_save_s(work, batch.now_s)

    def list_unsaved_s(self, now_s: float, workers: int) -> Sequence[float]:
        unsaved_s: dict[str, float] = {}
        for worker, _, saved_s in self._running.copy().values():
            unsaved_s[worker] = max(unsaved_s.get(worker, 0.0), now_s - saved_s)
        return [*unsaved_s.values()]

    def _note_result(self, work: Work, result: Result) -> None:
        pass

    def _find_last_save_s(self, work: Work, now_s: float) -> float:
        return now_s


class UnsavedTrials(WorkInFlight):
    """A stop takes each running trial of a function or command back to its last checkpoint, or to its start."""

    def __init__(self) -> None:
        super().__init__()
        self._saved_s: dict[object, float] = {}  # by trial

    def _note_result(self, work: Work, result: Result) -> None:
        if has_checkpoint(result):
            self._saved_s.pop(work.params.get("trial"), None)

    def _find_last_save_s(self, work: Work, now_s: float) -> float:
        if work.kind != RUN_TRIAL:
            return now_s
        if "config" in work.params:  # the trial starts, or starts again
            self._saved_s[work.params["trial"]] = now_s
        return self._saved_s.setdefault(work.params["trial"], now_s)


class UnsavedCommand(UnsavedWork):
    """A stop takes a command back to the checkpoint that it reported last, unless it saves when it is stopped."""

    def __init__(self, *, saves_on_stop: bool) -> None:
        self._saves_on_stop = saves_on_stop
        self._saved_s = -inf
        self._autosaved_s = -inf
        self._was_killed = False

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        for event in batch.events:
            if isinstance(event, Result):
                self.note_autosave(event)
        if any(isinstance(event, Result) and KILLED in event.metrics for event in batch.events):
            self._was_killed = True
        if any(assignment.work.kind == COMMAND for assignment in actions.submit):
            self._was_killed = False
            self.save_s = None

    def note_save(self, saved_s: float) -> None:
        self._saved_s = max(self._saved_s, saved_s)

    def note_autosave(self, result: Result) -> None:
        if AUTOSAVES in result.metrics:
            self._autosaved_s = result.received_s - result.metrics.get(AUTOSAVE_AGE, inf)
            self.save_s = result.metrics.get(AUTOSAVE_DURATION)

    def list_unsaved_s(self, now_s: float, workers: int) -> Sequence[float]:
        if self.save_s is not None or (self._saves_on_stop and not self._was_killed):
            return []
        return [now_s - max(self._saved_s, self._autosaved_s)] * workers
