"""Watching a submitted run: the live view in a terminal, the run's log elsewhere."""

from __future__ import annotations

import re
import signal
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NoReturn, TypeVar

import typer
from rich.console import Console

from ripieno.orchestrator.cli.interrupt_handling import end_command
from ripieno.orchestrator.cli.queue_status_formatting import format_title, render_finished, render_live_block
from ripieno.orchestrator.cli.run_output_formatting import build_commands, render_commands
from ripieno.orchestrator.cli.terminal_output import Escaped
from ripieno.orchestrator.client.controller_client import Client
from ripieno.orchestrator.client.credentials_file import ControllerUnreachable
from ripieno.orchestrator.client.errors import TooManyRequests
from ripieno.orchestrator.client.response_types import SubmittedRun
from ripieno.orchestrator.client.run_status import FINISHED_STATUSES, Status
from ripieno.orchestrator.progress import open_block_view

EXIT_CODES = {Status.DONE: 0, Status.FAILED: 1, Status.CANCELLED: 130}
POLL_INTERVAL_S = 0.5  # matches the engine's heartbeat interval
UNREACHABLE_TIMEOUT_S = 120.0
"""Time to wait for an unreachable controller, which a new one may replace."""
UNREACHABLE_MESSAGE = "the controller is unreachable; runs in progress are not affected"

_CONTROLS = re.compile(rb"\x1b\[[0-9;?]*[A-Za-z]|[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]|\xc2[\x80-\x9f]|\xc2(?=[^\x80-\xbf])")
"""Terminal control codes in UTF-8. The log has whatever the task printed in the engine's process."""

T = TypeVar("T")


def watch_run(client: Client, run: str, state: Path, *, live: bool = True) -> NoReturn:
    """Watch a run until it ends and exit with its status. Ctrl-C stops watching, not the run.

    If `live` is False, print the log even in a terminal. Raises ControllerUnreachable after `UNREACHABLE_TIMEOUT_S`
    without a controller.
    """
    console = Console(highlight=False, markup=False, emoji=False)
    try:
        now = (
            _watch_in_terminal(client, run, state, console)
            if live and console.is_terminal
            else _follow_log(client, run)
        )
    except KeyboardInterrupt:
        commands = build_commands(state / run, [("watch {}", "watch"), ("cancel {}", "cancel")])
        console.print("", f"{run} continues in the background", "", render_commands(commands), sep="\n", crop=False)
        raise typer.Exit(130) from None
    failed = now.outcome if now.status is Status.FAILED and now.outcome and now.outcome.outcome == "failed" else None
    raise typer.Exit(failed.exit_code if failed else EXIT_CODES[now.status])


def print_log(read: Callable[[int], tuple[bytes, SubmittedRun]], start: int = 0) -> tuple[int, SubmittedRun]:
    """Print a run's log from byte `start`. Return the new offset and the run's record. `read` wraps `Client.read`."""
    while True:
        text, now = read(start)
        if not text:
            return start, now
        sys.stdout.buffer.write(_CONTROLS.sub(b"", text))  # bytes, because a chunk may end inside a character
        sys.stdout.flush()
        start += len(text)


def _watch_in_terminal(client: Client, run: str, state: Path, console: Console) -> SubmittedRun:
    signal.signal(signal.SIGTERM, end_command)  # otherwise the cursor would stay hidden
    now = client.run(run)
    name = format_title(now)
    with open_block_view(console) as show:

        def draw(name: str) -> None:
            show(Escaped(render_live_block(name, now, time.time())))

        while now.status not in FINISHED_STATUSES:
            draw(name)
            time.sleep(POLL_INTERVAL_S)
            now = _retry_until_answered(partial(client.run, run), partial(draw, UNREACHABLE_MESSAGE))
    console.print("", Escaped(render_finished(now, state / run)), sep="\n", crop=False)
    return now


def _follow_log(client: Client, run: str) -> SubmittedRun:
    text, shown = 0, ""

    def tell(update: str) -> None:
        nonlocal shown
        if update != shown:
            print(update, file=sys.stderr, flush=True)
            shown = update

    def read(start: int) -> tuple[bytes, SubmittedRun]:
        return _retry_until_answered(partial(client.read, run, start), partial(tell, UNREACHABLE_MESSAGE))

    while True:
        text, now = print_log(read, text)
        tell(f"{run} {now.status}" + (f": {now.why}" if now.why else ""))
        if now.status in FINISHED_STATUSES:
            return now
        time.sleep(POLL_INTERVAL_S)


def _retry_until_answered(ask: Callable[[], T], on_unreachable: Callable[[], None]) -> T:
    """Retry `ask` until a controller answers, calling `on_unreachable` after each failure."""
    since_s = time.monotonic()
    while True:
        try:
            return ask()
        except ControllerUnreachable:
            if time.monotonic() - since_s > UNREACHABLE_TIMEOUT_S:
                raise
            on_unreachable()
        except TooManyRequests:
            pass
        time.sleep(POLL_INTERVAL_S)
