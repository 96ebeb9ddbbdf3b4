"""Asynchronous streams and events. Values are computed at once; when they are finished, and for whom, is simulated.

Sources: [C] CUDA Runtime API, "Stream Management" and "Event Management". [T] PyTorch's notes, "CUDA semantics".

- A launch returns at once, and a stream runs its work in order [T]. Only `sleep_cycles` takes time.
- Streams are unordered, unless one waits for the other's event or the host has seen that event complete [C].
- `elapsed_time` fails before both events are complete [C, cudaEventElapsedTime].
- Freed memory is reused at once by the stream that allocated it, except after `record_stream` [T, "CUDA streams"].

If STANDIN_RACES names a file, vector clocks find each use that breaks these rules, whatever the timing, and log it.
"""

from __future__ import annotations

import os
import threading
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from time import monotonic, sleep
from typing import Any

from tests.support.standin.device_state import state

RACES = "STANDIN_RACES"
CYCLES_PER_S = 1e9

_ticks, _thread, _merging = count(1), threading.local(), threading.RLock()
_completed: dict[Stream, int] = {}  # how far the host has seen each stream run


def _merge(clock: dict[Stream, int], other: dict[Stream, int]) -> None:
    with _merging:
        for stream, tick in other.items():
            clock[stream] = max(clock.get(stream, 0), tick)


def _report(problem: str) -> None:
    if file := os.environ.get(RACES):
        frames = [frame for frame in traceback.extract_stack() if "/standin/" not in frame.filename][-3:]
        with Path(file).open("a") as races:
            print(problem, "at", *(f"{Path(frame.filename).name}:{frame.lineno}" for frame in frames), file=races)


class Stream:
    stream_id = device_index = device_type = 0  # FSDP passes them to an operator that does nothing with them

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.clock: dict[Stream, int] = {}  # the work of other streams that precedes this one's next
        self.idle_at_s = 0.0

    def record_event(self, event: Event | None = None) -> Event:
        (event := event or Event()).record(self)
        return event

    def wait_event(self, event: Event) -> None:
        _merge(self.clock, event.clock)
        self.idle_at_s = max(self.idle_at_s, event.time_s)

    def wait_stream(self, stream: Stream) -> None:
        self.wait_event(stream.record_event())

    def synchronize(self) -> None:
        self.record_event().synchronize()

    def is_capturing(self) -> bool:
        return False

    def follows(self, stream: Stream, tick: int) -> bool:
        return stream is self or max(self.clock.get(stream, 0), _completed.get(stream, 0)) >= tick


class Event:
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.clock: dict[Stream, int] = {}
        self.time_s = 0.0

    def record(self, stream: Stream | None = None) -> None:
        stream = stream or get_current()
        self.clock, self.time_s = {**stream.clock, stream: next(_ticks)}, max(monotonic(), stream.idle_at_s)

    def wait(self, stream: Stream | None = None) -> None:
        (stream or get_current()).wait_event(self)

    def query(self) -> bool:
        if is_complete := monotonic() >= self.time_s:
            _merge(_completed, self.clock)
        return is_complete

    def synchronize(self) -> None:
        state.check_usable()
        state.count(syncs=1)
        while not self.query():
            sleep(max(self.time_s - monotonic(), 0))

    def elapsed_time(self, end: Event) -> float:
        if any(_completed.get(stream, 0) < tick for stream, tick in end.clock.items()):
            _report("unordered elapsed_time")
        if monotonic() < end.time_s:
            raise RuntimeError("Both events must be completed before calculating elapsed time.")
        return (end.time_s - self.time_s) * 1e3


DEFAULT = Stream()


def get_current(device: Any = None) -> Stream:
    return getattr(_thread, "stream", DEFAULT)


def synchronize(*_: Any) -> None:
    """Wait for the current stream."""
    get_current().synchronize()


@contextmanager
def use_stream(stream: Stream | None) -> Iterator[None]:
    previous = get_current()
    _thread.stream = stream or previous
    try:
        yield
    finally:
        _thread.stream = previous


def sleep_cycles(cycles: float) -> None:
    """Queue a kernel that takes time, as `torch.cuda._sleep` does."""
    stream = get_current()
    stream.idle_at_s = max(monotonic(), stream.idle_at_s) + cycles / CYCLES_PER_S


class Accesses:
    """The latest reads and writes of one allocation, by stream and range of bytes."""

    def __init__(self, size_bytes: int) -> None:
        self._owner, self.recorded = get_current(), set[Stream]()
        self._ticks = {(self._owner, 0, size_bytes, True): next(_ticks)}

    def add(self, start: int, end: int, *, writes: bool) -> None:
        current = get_current()
        for (stream, first, last, wrote), tick in self._ticks.copy().items():
            if (writes or wrote) and first < end and start < last and not current.follows(stream, tick):
                _report(f"unordered {'write' if writes else 'read'}")
                break
        self._ticks[current, start, end, writes] = next(_ticks)

    def __del__(self) -> None:
        uses = self._ticks.items()
        if not all(stream in self.recorded or self._owner.follows(stream, tick) for (stream, *_), tick in uses):
            _report("early free")
