"""The files that several trials of a command overwrite."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from stat import S_ISREG

from ripieno._shared.run_logging.script_startup.ripieno_script_writes import WriteRecorder

RECORD = ".written"
"""The file of `WriteRecorder` in the folder of the trials."""

SHOWN = 3
_WORD = re.compile(r"""[^\s=<>'";&|]+""")
_APPENDED = re.compile(r">>\s*\S+")


@contextmanager
def record_named_files(arguments: Sequence[str], recorder: WriteRecorder) -> Iterator[None]:
    """Record the files that a command names and that change meanwhile. This also covers programs other than Python."""
    words = {word for argument in arguments for word in _WORD.findall(_APPENDED.sub("", argument))}
    words = {word for word in words if not word.endswith((".py", ".sh"))}  # the user may edit these meanwhile
    before = {word: _read_status(word) for word in words}
    try:
        yield
    finally:
        for word, old in before.items():
            new = _read_status(word)
            is_appended = old and new and old.st_ino == new.st_ino and old.st_size < new.st_size
            if new and not is_appended and (old is None or old.st_mtime_ns != new.st_mtime_ns):
                recorder.record(word)


def _read_status(path: str) -> os.stat_result | None:
    with suppress(OSError, ValueError):
        status = Path(path).stat()
        return status if S_ISREG(status.st_mode) else None
    return None


def describe_shared_paths(trials_folder: Path, working_directory: str) -> str:
    """Return a warning of the paths that more than one trial has written, or ""."""
    writers: dict[str, set[int]] = {}
    with suppress(OSError), (trials_folder / RECORD).open() as lines:
        for line in lines:
            with suppress(ValueError, TypeError):  # a kill may have cut the line
                trial, path = json.loads(line)
                writers.setdefault(path, set()).add(trial)
    shared = [path.removeprefix(working_directory + os.sep) for path, trials in writers.items() if len(trials) > 1]
    if not shared:
        return ""
    others = f" and {len(shared) - SHOWN:,} more" if len(shared) > SHOWN else ""
    return (
        f"several trials wrote {', '.join(sorted(shared)[:SHOWN])}{others}, so the chosen trial's output may be "
        "overwritten. Write to the folder $RIPIENO_TRIAL_DIR, or pass {checkpoint_dir} as the program's output folder"
    )
