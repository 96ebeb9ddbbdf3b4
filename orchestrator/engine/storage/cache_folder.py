"""The user's folder of downloaded, copied and converted models."""

from __future__ import annotations

import os
from collections.abc import Iterable
from hashlib import sha256
from pathlib import Path
from tempfile import gettempdir


def open_cache() -> Path:
    """Return the folder, creating it if needed. Raises PermissionError if it is another user's."""
    folder = Path(gettempdir()) / f"ripieno-fetched-{os.getuid()}"
    folder.mkdir(mode=0o700, exist_ok=True)
    if folder.stat().st_uid != os.getuid():
        raise PermissionError(f"{folder} belongs to another user")
    return folder


def hash_values(values: Iterable[object]) -> str:
    return sha256(repr([*values]).encode()).hexdigest()
