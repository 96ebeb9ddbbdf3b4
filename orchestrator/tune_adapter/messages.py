"""The messages between a Tune trial's process and the advisor. They are pickled, and stored in the journal."""

from __future__ import annotations

from typing import Any, NamedTuple

CONTINUE, SAVE, END = "continue", "save", "end"
"""The replies to `Reported` and `Saved`."""


class Start(NamedTuple):
    """The first message to each attempt at a trial.

    Attributes:
        folder, checkpoint: Paths on the script's host.
        metrics: The result that belongs to the checkpoint, or the last one if the trial `is_over`.
        checkpoints: The number that the trial has saved.
        awaits_replies: Any result may stop or pause the trial.
    """

    trial_id: str
    name: str
    config: dict[str, Any]
    folder: str
    checkpoint: str
    metrics: dict[str, Any]
    checkpoints: int
    awaits_replies: bool
    is_over: bool


class Saved(NamedTuple):
    """A checkpoint, which the run has just received. It `is_written` to the trial's folder if that is shared."""

    name: str
    is_written: bool


class Reported(NamedTuple):
    result: dict[str, Any]
    saved: Saved | None
    awaits_reply: bool


class Raised(NamedTuple):
    """The trainable's exception, pickled by itself because its class may fail to build it again."""

    pickled: bytes
    traceback: str
