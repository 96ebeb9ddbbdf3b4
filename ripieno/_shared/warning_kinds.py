"""The kinds of warnings, and the only ways to give one.

No kind means that a result may be wrong. What fits none of them needs a fix, or an error before work starts.
"""

from __future__ import annotations

import logging
import warnings
from enum import StrEnum, auto
from typing import NewType

WarningText = NewType("WarningText", str)
"""A message whose kind is declared. Strategies and summaries keep it until it is shown."""


class Warn(StrEnum):
    """The kind of a warning. Each method gives the warning to one audience, as in `Warn.SLOWER.log(message)`."""

    SLOWER = auto()
    """The run needs more time or memory than it could, now or after an interruption, or leaves hardware idle."""
    WAITING = auto()
    """The run waits for a resource, a service or a process."""
    RECOVERED = auto()
    """A part failed or was stopped. It is repeated or replaced, or the run reports its result without that part."""
    DELAYED = auto()
    """A record, copy or view of the run is late or missing. Training does not depend on it."""
    REFUSED = auto()
    """A request or message was rejected, and has changed nothing."""
    ROUNDING = auto()
    """The same computation continues on other hardware or software, so its last bits may differ."""
    UNUSED = auto()
    """A setting or an input has nothing to act on, so the result is the same without it."""
    AS_WRITTEN = auto()
    """The user's own code or library does the same without Ripieno."""
    WEAKER = auto()
    """The reported scores are right, but another method or setting has scored better, or probably would."""

    def emit(self, event: str, **fields: object) -> None:
        """Log a named event with structlog. Its field `kind` is this kind."""
        import structlog  # a training script need not import it

        structlog.get_logger().warning(event, kind=self.value, **fields)

    def log(self, message: str, *arguments: object, logger: str = "ripieno", exc_info: bool = False) -> None:
        """Log a message with `logging`, which formats it. The record's attribute `kind` is this kind."""
        extra = {"kind": self.value}
        logging.getLogger(logger).warning(message, *arguments, exc_info=exc_info, extra=extra, stacklevel=2)

    def issue(self, message: str, *, stacklevel: int = 1) -> None:
        """Issue a `UserWarning`. `stacklevel` counts as in `warnings.warn`."""
        warnings.warn(message, stacklevel=stacklevel + 1)

    def line(self, message: str) -> str:
        """Return a line for a terminal or a command's log."""
        return f"warning: {message}"

    def row(self, message: str) -> tuple[str, str]:
        """Return a row of a summary or a plan."""
        return "warning", message

    def text(self, message: str) -> WarningText:
        """Return a message that another part of Ripieno shows later."""
        return WarningText(message)


def emit_declared(text: WarningText) -> None:
    """Log a message that a verb has kept, as the event `training_warning`."""
    import structlog

    structlog.get_logger().warning("training_warning", message=text)


def log_declared(text: WarningText) -> None:
    """Log a message that has been passed on, with `logging`."""
    logging.getLogger("ripieno").warning("warning: %s", text, stacklevel=2)


def make_declared_row(text: WarningText) -> tuple[str, str]:
    """Return a summary's row for a message that a verb has kept."""
    return "warning", text
