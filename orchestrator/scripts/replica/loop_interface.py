"""The interface between a replica and the loop that drives it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from ripieno.orchestrator.scripts.ranks.step_averaging import StepResult
from ripieno.orchestrator.train.strategy.batch_coverage import ExtraWork


class Loop:
    """A loop that applies the mean of a missed step without running its body. The replica calls the methods.

    Its subclasses are `BackupSteps` for `balance`, and `KeptLoop` for a script that keeps its loop. A framework that
    skips stragglers, and `share` with `catch_up`, need only this class.

    Attributes:
        runs_body: A missed iteration runs the loop's body.
        is_between_passes: The loop has no batch out, so no backward pass may reach the model.
        may_take_over: A step may go on after the backward pass that was to end it.
    """

    runs_body = False
    is_between_passes = False
    may_take_over = False

    @property
    def needs_batch(self) -> bool:
        """True if the model runs even in a missed iteration."""
        return False

    def note_open_step(self) -> None:
        """Learn that a step has begun."""

    def begin_forward(self, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Return the outputs of a forward pass that need not run, or None."""

    def end_forward(self, function: Callable[..., Any], args: Any, kwargs: Any, outputs: Any) -> None:
        """Take the outputs of a forward pass that has run."""

    def end_backward(self) -> None:
        """Learn that a backward pass has reached a model."""

    def describe_part(self, *, is_streamed: bool) -> Mapping[str, float]:
        """Return the metrics that travel with this rank's gradient. `is_streamed`: its last backward has just begun."""
        return {}

    def take_extra(self, extra: ExtraWork) -> None:
        """Take the micro-batches that this rank must run before the step can end."""

    def take_result(self, result: StepResult) -> None:
        """Learn of a step whose mean has replaced this rank's gradient."""
