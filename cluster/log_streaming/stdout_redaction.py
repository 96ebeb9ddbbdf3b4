"""Redaction of everything that this process and its children print. As a program, it is the filter that does so."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

from ripieno.cluster.child_process_entry_points import make_python_command, make_pythonpath_env, reopen_standard_streams
from ripieno.cluster.log_streaming.line_splitting import LineSplitter
from ripieno.cluster.text_sanitizing import SECRETS_ENV


def redact_own_output() -> None:
    """If there are secrets, pass stdout and stderr through a filter that writes to the present stdout.

    The filter is a process of its own, so it also delivers the last lines before a crash.
    """
    if not os.environ.get(SECRETS_ENV):
        return
    sys.stdout.flush()
    sys.stderr.flush()
    reading, writing = os.pipe()
    command = make_python_command("ripieno.cluster.log_streaming.stdout_redaction")
    environment = os.environ | make_pythonpath_env() | {"PYTHONWARNINGS": "ignore"}
    subprocess.Popen(command, stdin=reading, env=environment, start_new_session=True)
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


if __name__ == "__main__":
    _filter()
