"""The working directory for resume and replay."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path

import structlog

from ripieno.orchestrator.journal.records import Started

_log = structlog.get_logger()


@contextmanager
def use_original_directory(started: Started) -> Iterator[None]:
    """Change to the run's original working directory, if it still exists, so that relative paths resolve as before."""
    if Path(started.folder).is_dir():
        with chdir(started.folder):
            yield
    else:
        _log.warning(
            "working_directory_gone", folder=started.folder, so="relative paths resolve against the current directory"
        )
        yield
