"""Logging configuration for commands."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator, MutableMapping
from contextlib import contextmanager
from typing import Any

import structlog

from ripieno.cluster.runtime_environment import ENGINE_VARIABLE
from ripieno.orchestrator.cli.log_messages import ROUTINE_EVENTS, format_event
from ripieno.orchestrator.shared_contexts import share_between_threads
from ripieno.orchestrator.text_formatting import format_duration


def log_to_stderr(level: str, clock: Callable[[], float] | None = None, *, structured: bool = False) -> None:
    """Send log events to stderr. `sys.stderr` is looked up for each line, because a live view may replace it.

    Args:
        clock: Lines start with the elapsed time on this clock, like a run's progress lines. Default: the time of day.
        structured: Print each event's name and fields, for programs, instead of a sentence. The log of a submitted run
            is always structured.
    """

    def format_time() -> str:
        return time.strftime("%H:%M:%S") if clock is None else f"[{format_duration(clock())}]"

    def add_time(logger: object, method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
        return {**event, "timestamp": format_time()}

    def render_sentence(logger: object, method: str, event: MutableMapping[str, Any]) -> str:
        if event["event"] in ROUTINE_EVENTS:
            raise structlog.DropEvent
        return f"{format_time()} {format_event(method, event)}"

    processors: list[Any] = [structlog.processors.format_exc_info, render_sentence]
    if structured or ENGINE_VARIABLE in os.environ:
        colors = sys.stderr.isatty() and not os.environ.get("NO_COLOR")
        tracebacks = structlog.dev.plain_traceback  # the default shows local variables, which may hold secrets
        renderer = structlog.dev.ConsoleRenderer(colors=colors, pad_event_to=0, exception_formatter=tracebacks)
        processors = [structlog.processors.add_log_level, add_time, renderer]
    structlog.configure(
        processors, wrapper_class=structlog.make_filtering_bound_logger(level), logger_factory=_create_stderr_logger
    )


@contextmanager
@share_between_threads
def log_unless_configured() -> Iterator[None]:
    """Log sentences to stderr during the block, unless the calling program has configured structlog itself."""
    if structlog.is_configured():
        yield
        return
    log_to_stderr("info")
    try:
        yield
    finally:
        structlog.reset_defaults()


def _create_stderr_logger(*_: Any) -> structlog.PrintLogger:
    return structlog.PrintLogger(sys.stderr)
