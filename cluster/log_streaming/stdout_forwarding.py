"""Forwarding of a child process's stdout and stderr, at a bounded rate."""

from __future__ import annotations

import os
import select
import time
from collections.abc import Callable
from threading import Condition, Thread

BURST_BYTES, BYTES_PER_S = 8 << 20, 64 << 10
"""A process's output is forwarded whole up to the burst, and at this rate beyond it."""

BACKLOG_BYTES = 256 << 10
"""The newest output that is kept of a process that exceeds the rate. At most twice as much waits at a time."""

CHUNK_BYTES = 64 << 10
FLOOD_PAUSE_S = 0.001
"""Pause between reads of output that is being skipped, which bounds the reader's CPU time."""

POLL_S = 0.5
STALL_S = 2.0
"""Time after which a receiver that accepts nothing no longer delays the child."""

EOF_S = 1.0
"""Time to wait for the end of the pipe, which a daemon that the child started may keep open."""

DELIVERY_S = 5.0


class OutputRelay:
    """A pipe whose contents are passed to `send`. An unreachable receiver does not block the writer.

    Beyond the rate, the oldest waiting lines are replaced by a line that gives their size. The last lines are always
    delivered.

    Args:
        send: Delivers a chunk, and returns False if it must be tried again later.
        finish: Called after the last chunk.

    Attributes:
        descriptor: The write end, for the child's stdout and stderr.
    """

    def __init__(self, send: Callable[[bytes], bool], finish: Callable[[], None]) -> None:
        self._send, self._finish = send, finish
        self._reading, self.descriptor = os.pipe()
        os.set_blocking(self._reading, False)
        self._changed = Condition()
        self._waiting = bytearray()
        self._skipped_bytes = 0
        self._credit_bytes, self._credited_s = float(BURST_BYTES), time.monotonic()
        self._ended = self._closed = self._stalled = self._is_pipe_closed = False
        self._reader = Thread(target=self._read, name="output reader", daemon=True)
        self._sender = Thread(target=self._forward, name="output sender", daemon=True)
        self._reader.start()
        self._sender.start()

    def close(self) -> None:
        """Deliver the remaining output. Call it once the child has exited or has been killed."""
        if not self._closed:
            self._closed = True
            os.close(self.descriptor)
            self._reader.join(EOF_S)
            with self._changed:
                if not self._is_pipe_closed:  # on a busy machine, the reader may not have had its turn
                    self._read_chunk()
                self._ended = True
                self._changed.notify_all()
            self._sender.join(DELIVERY_S)

    def _read(self) -> None:
        poll = select.poll()
        poll.register(self._reading, select.POLLIN)
        while poll.poll():
            with self._changed:
                if self._ended or not self._read_chunk():
                    self._is_pipe_closed = True
                    os.close(self._reading)
                    return
                if len(self._waiting) > 2 * BACKLOG_BYTES and not self._wait_for_sender():
                    self._skip_oldest()
            if self._skipped_bytes:
                time.sleep(FLOOD_PAUSE_S)

    def _read_chunk(self) -> bool:
        """Move the pipe's contents to the backlog, and return False at its end. Hold the lock."""
        try:
            chunk = os.read(self._reading, CHUNK_BYTES)
        except BlockingIOError:
            return True
        self._waiting += chunk
        self._changed.notify_all()
        return bool(chunk)

    def _wait_for_sender(self) -> bool:
        """Return True once the backlog has room, or False at once if the rate or the receiver prevents that."""
        self._stalled = self._stalled or not self._changed.wait_for(
            lambda: len(self._waiting) <= 2 * BACKLOG_BYTES or self._credit_bytes < CHUNK_BYTES, STALL_S
        )
        return len(self._waiting) <= 2 * BACKLOG_BYTES

    def _skip_oldest(self) -> None:
        """Keep only the newest lines. Cuts are at line ends where possible, so that they split no secret."""
        ends = (self._waiting.find(separator, -BACKLOG_BYTES) for separator in (b"\n", b"\r", b" "))
        end = next((index + 1 for index in ends if index >= 0), len(self._waiting))
        self._skipped_bytes += end
        del self._waiting[:end]

    def _forward(self) -> None:
        while chunk := self._take():
            while not self._send(chunk):
                if self._ended:
                    self._finish()
                    return
                time.sleep(POLL_S)
        self._finish()

    def _take(self) -> bytes:
        """Block until the rate allows the next chunk. Return b"" at the end."""
        with self._changed:
            while True:
                now_s = time.monotonic()
                self._credit_bytes = min(BURST_BYTES, self._credit_bytes + (now_s - self._credited_s) * BYTES_PER_S)
                self._credited_s = now_s
                size = min(len(self._waiting), CHUNK_BYTES)
                if self._ended or 0 < size <= self._credit_bytes:
                    break
                self._changed.wait(POLL_S if size else None)
            if size == CHUNK_BYTES:
                size = self._waiting.rfind(b"\n", 0, size) + 1 or size
            chunk = bytes(self._waiting[:size])
            del self._waiting[:size]
            self._credit_bytes = max(0.0, self._credit_bytes - size)
            skipped, self._skipped_bytes, self._stalled = self._skipped_bytes, 0, False
            self._changed.notify_all()
        notice = f"[{skipped:,} bytes of output skipped: the process prints more than {BYTES_PER_S >> 10} KiB/s]\n"
        return notice.encode() + chunk if skipped else chunk
