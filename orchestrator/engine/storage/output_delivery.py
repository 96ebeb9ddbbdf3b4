"""The arrival of files that a command has written elsewhere than in the folder for which they are meant."""

from __future__ import annotations

import os
import shutil
from pathlib import Path


def move_output(source: Path, target: Path, backup: Path | None = None) -> None:
    """Move a file or link in place of whatever `target` is. Raises OSError.

    Args:
        backup: Where an existing target goes, unless that place is taken. Without it, only a file is replaced.
    """
    target.parent.mkdir(parents=True, exist_ok=True)
    draft = target.with_name(f".ripieno-{os.getpid()}-{source.lstat().st_ino}.tmp")
    try:
        shutil.move(source, draft)  # a copy between file systems may fail halfway
    except OSError:
        draft.unlink(missing_ok=True)
        raise
    try:
        if backup is not None and os.path.lexists(target) and not os.path.lexists(backup):
            backup.parent.mkdir(parents=True, exist_ok=True)
            shutil.move(target, backup)
        draft.replace(target)
    except OSError:
        shutil.move(draft, source)
        raise
