"""Redaction of everything that this process and its children print."""

from __future__ import annotations

import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

from ripieno.cluster.child_process_entry_points import reopen_standard_streams
from ripieno.cluster.log_streaming.line_splitting import LineSplitter
from ripieno.cluster.text_sanitizing import SECRETS_ENV


def redact_own_output() -> None:
    """If there are secrets, pass stdout and stderr through a filter that writes to the present stdout.

    The filter is a process of its own, so it also delivers the last lines before a crash. Call this before
    starting threads.
    """
    if not os.environ.get(SECRETS_ENV):
        return
    sys.stdout.flush()
    sys.stderr.flush()
    reading, writing = os.pipe()
    if not os.fork():  # a new interpreter would take several times the memory
        try:
            os.setsid()
            os.dup2(reading, 0)
            os.closerange(3, max(map(int, os.listdir("/dev/fd"))) + 1)  # noqa: PTH208
            with suppress(OSError):
                Path("/proc/self/comm").write_text("output filter")
            _filter()
        finally:
            os._exit(0)
    os.dup2(writing, 1)
    os.dup2(writing, 2)
    os.close(reading)
    os.close(writing)
    reopen_standard_streams()


def _filter() -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # it exits after the last writer
    splitter, chunk = LineSplitter(), b"start"
    while chunk:
        chunk = os.read(0, 1 << 16)
        sys.stdout.buffer.write("".join(f"{line}\n" for line in splitter.feed(chunk, final=not chunk)).encode())
        sys.stdout.buffer.flush()
