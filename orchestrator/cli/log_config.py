"""Logging configuration for commands."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, MutableMapping
from typing import Any

import structlog

from ripieno.orchestrator.text_formatting import format_duration


def log_to_stderr(level: str, clock: Callable[[], float] | None = None) -> None:
    """Send log events to stderr. `sys.stderr` is looked up for each line, because a live view may replace it.

    Lines start with the elapsed time on `clock`, like a run's progress lines. Default: the time of day.
    """

    def add_time(logger: object, method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
        event["timestamp"] = time.strftime("%H:%M:%S") if clock is None else f"[{format_duration(clock())}]"
        return event

    structlog.configure(
        processors=[
            structlog.processors.add_log_level,
            add_time,
            structlog.dev.ConsoleRenderer(
                colors=sys.stderr.isatty() and not os.environ.get("NO_COLOR"), pad_event_to=0
            ),
        ],
        wrapper_class=structlog.make_filtering_bound_logger(level),
        logger_factory=_create_stderr_logger,
    )


def _create_stderr_logger(*_: Any) -> structlog.PrintLogger:
    return structlog.PrintLogger(sys.stderr)
