"""Supervision of users' commands: no shell, bounded output, graceful termination and no surviving descendants."""

from __future__ import annotations

import errno
import os
import selectors
import signal
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, Self

from ripieno.cluster.device_errors import find_device_error_in_output
from ripieno.cluster.forked_reaper import ForkedReaper
from ripieno.cluster.forkserver import ForkServer
from ripieno.cluster.node_memory.kill_reasons import find_trial_kill
from ripieno.cluster.node_memory.process_tags import mark_supervisor
from ripieno.cluster.text_sanitizing import remove_colors, sanitize_text

MAX_LINE_BYTES = 1 << 14
"""A longer line is delivered in pieces of this size."""

TAIL_LINES, TAIL_LINE_CHARS = 30, 400
SEARCHED_LINES = 500
"""Lines that are searched for a device error. A launcher prints a long report after its rank's error."""

REDRAW_S = 10.0
"""Interval at which a line that is redrawn with carriage returns, such as a progress bar, is delivered."""


class CommandExit(NamedTuple):
    """The end of a command.

    Attributes:
        code: The exit code, or minus the number of the signal that ended the command.
        killed: The supervisor ended the command with SIGKILL.
        tail: The last lines of stderr, or of stdout if stderr was empty; sanitized.
        device_error: The line with the GPU error that the command failed with, or ""; sanitized.
        memory_kill: The reason, if it was a trial that its node ended for lack of memory.
    """

    code: int
    killed: bool
    tail: tuple[str, ...]
    device_error: str = ""
    memory_kill: str = ""

    def describe(self) -> str:
        """Describe the end as a predicate, such as "exited with code 3"."""
        if self.memory_kill:
            return self.memory_kill
        if self.code >= 0:
            return f"exited with code {self.code}"
        names = {number.value: number.name for number in signal.Signals}
        return f"was ended by {names.get(-self.code, f'signal {-self.code}')}"


class SupervisedCommand:
    """A running command. None of its descendants outlives it, the `with` block or this process.

    Args:
        arguments: The program and its arguments. No shell is involved. The program is looked up in the PATH of `env`.
        env: The whole environment. Default: that of this process.
        cwd: The working directory. Default: that of this process.
        grace_s: Time from SIGTERM to SIGKILL.
        on_line: Called with "stdout" or "stderr" and each line without its line break, on a thread of this object. The
            text is not sanitized. The command blocks while the callback does. If it raises, the command is killed and
            `wait` raises the error.
        fork_server: Instead of a program, run the function `arguments[0]`, given as `module:function`, in a fork of
            this server, with `arguments` as `sys.argv`. `env` then only adds variables.

    Attributes:
        pid: The supervising process. Its only child supervises too, and all further descendants are the command's.
        last_output_s: The `time.monotonic` of the latest output, even without a line break, or else of the start.

    Raises:
        OSError: The program cannot be started, for example because it does not exist.
        ValueError: There is no program, or an argument contains a NUL character.
    """

    def __init__(
        self,
        arguments: Sequence[str],
        *,
        env: Mapping[str, str] | None = None,
        cwd: str | Path | None = None,
        grace_s: float = 30.0,
        on_line: Callable[[str, str], object] | None = None,
        fork_server: ForkServer | None = None,
    ) -> None:
        if not arguments or not arguments[0]:
            raise ValueError("the command is empty; give a program and its arguments")
        self._on_line = on_line
        self._tails = {stream: deque[str](maxlen=TAIL_LINES) for stream in ("stdout", "stderr")}
        self._last_lines = deque[str](maxlen=SEARCHED_LINES)  # of both streams
        self._outcome: CommandExit | Exception | None = None
        status, status_writer = os.pipe()
        self._status = os.fdopen(status, "rb")
        self._reaper: subprocess.Popen[bytes] | ForkedReaper
        try:
            if fork_server is None:
                self._reaper = _start_reaper(arguments, status_writer, grace_s, env, cwd)
            else:
                self._reaper = ForkedReaper(fork_server, arguments, status_writer, grace_s, env, cwd)
        except BaseException:
            self._status.close()
            raise
        finally:
            os.close(status_writer)
        if failure := int(self._status.readline() or errno.ECHILD):
            self._status.close()
            with self._reaper:
                self._reaper.wait()
            raise OSError(failure, os.strerror(failure), arguments[0])
        self.pid = self._reaper.pid
        mark_supervisor(self.pid)
        self.last_output_s = time.monotonic()
        self._reader = threading.Thread(target=self._read_until_exit, name="command output", daemon=True)
        self._reader.start()

    def terminate(self) -> None:
        """Send SIGTERM now and SIGKILL after the grace period, without waiting."""
        self._reaper.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """Kill the command and its descendants, without waiting."""
        self._reaper.send_signal(signal.SIGUSR1)

    def wait(self, timeout_s: float | None = None) -> CommandExit | None:
        """Wait until all processes have ended and all output is delivered. Return None after `timeout_s`."""
        self._reader.join(timeout_s)
        if isinstance(self._outcome, Exception):
            raise self._outcome
        return self._outcome

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        self._reader.join()

    def _read_until_exit(self) -> None:
        with self._status, self._reaper:
            try:
                self._read_output()
            except Exception as error:
                self.kill()
                self._reaper.wait()
                self._outcome = error
                return
            self._reaper.wait()
            code, killed = map(int, self._status.readline().split() or (-signal.SIGKILL, True))
        tail = self._tails["stderr"] or self._tails["stdout"]
        lines = tuple(sanitize_text(remove_colors(line), TAIL_LINE_CHARS) for line in tail)
        end = CommandExit(code, bool(killed), lines)
        if code not in (0, -signal.SIGKILL):
            end = end._replace(device_error=sanitize_text(find_device_error_in_output(self._last_lines)))
        if code == -signal.SIGKILL and (kill := find_trial_kill(self.pid)):
            end = end._replace(memory_kill=kill.describe())
        self._outcome = end

    def _read_output(self) -> None:
        pending, delivered_s = {"stdout": b"", "stderr": b""}, time.monotonic()
        shown: dict[str, bytes] = {}  # an unfinished line that was delivered, and must not be repeated if it is final
        with selectors.PollSelector() as selector:
            for stream in pending:
                selector.register(getattr(self._reaper, stream), selectors.EVENT_READ, stream)
            while selector.get_map():
                ready = selector.select(1.0)
                if not ready and self._reaper.poll() is not None:
                    break  # the command passed its pipe to a process that is no descendant
                for key, _ in ready:
                    stream, chunk = key.data, os.read(key.fd, 1 << 16)
                    self.last_output_s = time.monotonic()
                    *lines, rest = (pending[stream] + chunk).split(b"\n")
                    if lines and shown.pop(stream, None) == lines[0]:
                        del lines[0]
                    if (last_return := rest.rfind(b"\r", 0, -1)) >= 0:
                        rest = rest[last_return + 1 :]
                        if time.monotonic() - delivered_s >= REDRAW_S:
                            lines.append(rest)
                            shown[stream], delivered_s = rest, time.monotonic()
                    if not chunk:
                        selector.unregister(key.fileobj)
                    if rest and (not chunk or len(rest) > MAX_LINE_BYTES):
                        lines, rest = [*lines, rest], b""
                    pending[stream] = rest
                    self._deliver(stream, lines)

    def _deliver(self, stream: str, lines: Sequence[bytes]) -> None:
        for line in lines:
            drawn = line.rstrip(b"\r").rpartition(b"\r")[2]
            for start in range(0, len(drawn) or 1, MAX_LINE_BYTES):
                text = drawn[start : start + MAX_LINE_BYTES].decode(errors="replace")
                if text.strip():
                    self._tails[stream].append(text)
                    self._last_lines.append(text[:TAIL_LINE_CHARS])
                if self._on_line is not None:
                    self._on_line(stream, text)


def _start_reaper(
    arguments: Sequence[str], status: int, grace_s: float, env: Mapping[str, str] | None, cwd: str | Path | None
) -> subprocess.Popen[bytes]:
    reaper = [sys.executable, "-I", "-S", str(Path(__file__).with_name("subprocess_reaper.py"))]
    return subprocess.Popen(
        [*reaper, str(status), str(os.getpid()), str(grace_s), *arguments],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=env,
        cwd=cwd,
        pass_fds=[status],
        start_new_session=True,
    )
