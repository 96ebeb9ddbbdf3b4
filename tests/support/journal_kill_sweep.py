"""Engines that append to a journal and are SIGKILLed at the 1st, 2nd, 3rd, … executed line of the journal's code.

Usage: python -m tests.support.journal_kill_sweep FOLDER RUN LINES EVERY

For every EVERY-th line there is a new journal and two engines that die at that line: one starts and one resumes. Every
record whose `append` returned must survive. Engines are forked, because starting Python each time would take minutes.
Prints the total number of records.
"""

import os
import shutil
import signal
import sys
import threading
from pathlib import Path
from types import FrameType
from typing import Any

import ripieno.orchestrator.engine.journal
from ripieno.orchestrator.engine.core.messages import EventBatch
from ripieno.orchestrator.engine.journal.file_journal import FileJournal
from ripieno.orchestrator.engine.journal.reader import JournalReader

_CODE = str(Path(ripieno.orchestrator.engine.journal.__file__).parent)
_SEGMENT_BYTES = 200


def main() -> None:
    parent, run, lines, every = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
    total = 0
    for line in range(1, lines + 1, every):
        folder = parent / str(line)
        folder.mkdir()
        written = 0
        for _ in range(2):
            acknowledged = written + append_until_killed(folder, run, line)
            stored = list(JournalReader(folder).records())
            written = len(stored)
            assert stored == [EventBatch(float(position), ()) for position in range(written)]
            assert acknowledged <= written <= acknowledged + 1, f"line {line}: {acknowledged} of {written} acknowledged"
        total += written
        shutil.rmtree(folder)
    print(total)


def append_until_killed(folder: Path, run: str, line: int) -> int:
    """Return the number of records that a child appended before it was killed at this line."""
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        kill_at(line)
        journal = FileJournal(folder, run, segment_bytes=_SEGMENT_BYTES)
        while True:
            journal.append(EventBatch(float(journal.position), ()))
            os.write(writing, b".")
    os.close(writing)
    with os.fdopen(reading, "rb") as acknowledged:
        count = len(acknowledged.read())
    _, status = os.waitpid(child, 0)
    assert os.WIFSIGNALED(status), f"line {line}: the child failed by itself"
    return count


def kill_at(line: int) -> None:
    """SIGKILL this process when any thread reaches the n-th executed line of the journal's code."""
    left = line

    def trace(frame: FrameType, event: str, argument: Any) -> Any:
        nonlocal left
        if not frame.f_code.co_filename.startswith(_CODE):
            return None
        if event == "line":
            left -= 1
            if left == 0:
                os.kill(os.getpid(), signal.SIGKILL)
        return trace

    threading.settrace(trace)
    sys.settrace(trace)


if __name__ == "__main__":
    main()
