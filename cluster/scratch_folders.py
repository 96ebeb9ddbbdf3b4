"""Temporary folders that are removed even if their process is killed."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import gettempdir

from ripieno.cluster.shared_memory import SharedFolder
from ripieno.cluster.shared_memory_cleanup import TEMPORARY_PREFIX, reap_temporary


@contextmanager
def make_scratch_folder(parent: Path | None = None) -> Iterator[Path]:
    """Yield a new private folder, after removing those of killed processes."""
    parent = parent or Path(gettempdir())
    reap_temporary(parent)
    folder = SharedFolder(parent / f"{TEMPORARY_PREFIX}{secrets.token_hex(4)}", create=True)
    try:
        yield folder.path
    finally:
        with suppress(OSError):  # a user's program may have removed it
            folder.close()
