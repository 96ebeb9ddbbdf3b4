"""Actual and requested states of a submitted run."""

from collections.abc import Mapping
from enum import StrEnum


class Status(StrEnum):
    """The status of a submitted run. Each member equals its name as a lowercase string.

    The members are WAITING, PAUSED, RUNNING, STOPPING (asked to stop, but not yet ended), DONE, FAILED and CANCELLED.
    """

    WAITING = "waiting"
    PAUSED = "paused"
    RUNNING = "running"
    STOPPING = "stopping"  # asked to stop; holds its resources until it exits
    DONE = "done"
    FAILED = "failed"
    CANCELLED = "cancelled"


class DesiredState(StrEnum):
    """The state that the user requested for a run."""

    RUN = "run"
    PAUSE = "pause"
    CANCEL = "cancel"


FINISHED_STATUSES = (Status.DONE, Status.FAILED, Status.CANCELLED)
"""Statuses of a finished run."""

HALTED = {Status.FAILED: "failed", Status.CANCELLED: "was cancelled", Status.PAUSED: "is paused"}
"""Descriptions of the statuses that only a user can end."""


def explain_halted_parent(parents: Mapping[str, Status]) -> str:
    """Return why a run with these parents cannot start unless a user resumes one, or ""."""
    for name, status in parents.items():
        if status in HALTED:
            return f"waits for {name}, which {HALTED[status]}; this run starts once {name} is resumed and done"
    return ""
