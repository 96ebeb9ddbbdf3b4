"""Temporary folders for code, which are removed even if their process is killed."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from tempfile import gettempdir

from ripieno.cluster.shared_memory import SharedFolder
from ripieno.cluster.shared_memory_cleanup import reap

PREFIX = "ripieno-code-"


@contextmanager
def make_code_folder() -> Iterator[Path]:
    """Yield a new private folder, after removing those of killed processes."""
    with suppress(OSError):  # another process may be cleaning up too
        reap(Path(gettempdir()), PREFIX)
    with closing(SharedFolder(Path(gettempdir()) / f"{PREFIX}{secrets.token_hex(4)}", create=True)) as folder:
        yield folder.path
