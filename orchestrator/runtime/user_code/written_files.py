"""A record of the files that user code writes, in this process and in its forks."""

from __future__ import annotations

import json
import os
from pathlib import Path
from tempfile import TemporaryFile

from ripieno._shared.run_logging.script_startup.ripieno_audit_hook import add_file_listener
from ripieno._shared.run_logging.script_startup.ripieno_script_writes import WriteRecorder

SHOWN = 3


class WrittenFiles:
    """Records writes for the rest of the process's life, apart from hidden files.

    Of the writes that native code makes, only those of `torch.save` and SQLite are seen.
    """

    def __init__(self) -> None:
        with TemporaryFile() as file:  # conda's Python has no `os.memfd_create`
            self._record = Path(f"/proc/self/fd/{os.dup(file.fileno())}")
        self._recorder = WriteRecorder(str(self._record))
        self._taken_bytes = 0
        self._recorder.wrap_torch_save()
        add_file_listener(self._recorder.audit)

    def list_paths(self) -> list[str]:
        """Return the real paths of those files that still exist."""
        return _find_files(self._record.read_bytes())

    def take_new_paths(self) -> list[str]:
        """Return those of `list_paths` that were recorded since the previous call."""
        with self._record.open("rb") as record:
            record.seek(self._taken_bytes)
            lines = record.read()
        self._taken_bytes += lines.rfind(b"\n") + 1
        return _find_files(lines)


def _find_files(lines: bytes) -> list[str]:
    paths = {Path(json.loads(line)).resolve() for line in lines.split(b"\n")[:-1]}
    return sorted(str(path) for path in paths if path.is_file())


def format_paths(paths: list[str]) -> str:
    """Name the first few paths, and count the others."""
    others = f" and {len(paths) - SHOWN:,} more" if len(paths) > SHOWN else ""
    return ", ".join(paths[:SHOWN]) + others
