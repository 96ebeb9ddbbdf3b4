"""The interface between a search and its advisor: the user's own searcher, scheduler and callbacks, or Optuna study.

Unlike a `Searcher`, an advisor may use clocks, files and databases. Its answers are journaled, so a replay needs none.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, NamedTuple, Protocol

from msgspec import Struct

from ripieno.orchestrator.engine.core.messages import Json
from ripieno.orchestrator.engine.core.objective_function_trial_requests import TrialDetails


class Request(NamedTuple):
    """One call of an advisor.

    Attributes:
        kind: "ask" for a trial to run, "start" for each attempt at it, "tell" while it runs, and "end" when its
            process has returned, failed or been stopped. An attempt that loses its worker has no "end". "steer"
            is an order that changes `left` or, for Tune, stops `trial`.
        trial: The trial's number; with "ask", the number that a new one would get.
        messages: What the trial's process has sent since the last call.
        checkpoint: The reference of the last checkpoint that it has reported.
        is_over: The search has reached one of its limits.
        status: With "end": "done", "stopped" or "failed".
        cause: The reason for a failure.
        values: The trial's final value of each objective, if it has them all.
        is_alone: No other trial is running, so the advisor may take its time. Its answer must not be pending.
        left: The number of new trials that may still start; None until an order changes it.
        config: With "steer", the values of a trial to add. With "ask", those that the new trial must have.
    """

    kind: Literal["ask", "start", "tell", "end", "steer"]
    trial: int
    messages: Sequence[str] = ()
    checkpoint: str = ""
    is_over: bool = False
    status: str = ""
    cause: str = ""
    values: Sequence[float] = ()
    is_alone: bool = True
    left: int | None = None
    config: Mapping[str, Json] = {}


class Advice(Struct, omit_defaults=True):
    """An advisor's answer, as it is journaled.

    Attributes:
        demand: The number of trials that run or could run now; 0 once the advisor has finished.
        trial: To "ask": the trial to run, or -1 if none is ready.
        reply: A message for the trial's process, which waits for it.
        checkpoint: To "start": the checkpoint to continue from. To "tell": the request's, if a start may need it.
        released: Checkpoints that no start will need.
        is_ending: The trial will end by itself, so no limit interrupts it.
        status: To "tell": "stopped" ends the trial's process. To "end": "stopped" if the trial was stopped early,
            and "paused" if it may run again.
        details: Additions to the trial's row in the table.
        notes: What the advisor needs to recover this call after a crash.
        failure: The reason why the run cannot continue.
        is_pending: To "ask" and "end": the answer is being computed in the `Background`. The request is repeated in
            later event batches, also after a resume.
        refusal: To "steer": the reason why it cannot follow the order.
    """

    demand: int = 0
    trial: int = -1
    reply: str = ""
    checkpoint: str = ""
    released: list[str] = []
    is_ending: bool = False
    status: Literal["", "stopped", "paused"] = ""
    details: TrialDetails | None = None
    notes: str = ""
    failure: str = ""
    is_pending: bool = False
    refusal: str = ""


class AdvisedRun(NamedTuple):
    """The folder, checkpoints and stop signal of a run, for its advisor.

    Attributes:
        folder: The run's folder.
        copy_checkpoint: Replaces the folder at a `Path` with a request's checkpoint.
        is_stopped: Returns True once the run should stop, so that a wait can end.
    """

    folder: str
    copy_checkpoint: Callable[[str, Any], object]
    is_stopped: Callable[[], bool]


class Advisor(Protocol):
    """Chooses, stops and observes trials in the engine's process. It is pickled once, before its first call."""

    failure: tuple[str, BaseException] | None
    """The name of the user's object or method that has raised an exception, and that exception.

    The advisor still answers the rest of the event batch, so that no result is lost. The run then fails.
    """

    def restore(self, folder: str, saved: str, missed: Sequence[tuple[Request, Advice]]) -> None:
        """Take over the last result of `save` in a run, or "" if there is none, and the calls after it."""

    def open(self, run: AdvisedRun) -> None:
        """Prepare for calls. Raises BadInput."""

    def answer(self, request: Request) -> Advice: ...

    def save(self) -> str:
        """Return the state for a snapshot."""

    def close(self, *, is_finished: bool) -> None:
        """End the calls of this engine."""
