"""All-or-nothing writing of a folder."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

UNFINISHED = ".unfinished"


@contextmanager
def write_folder_atomically(folder: Path, last: str = "") -> Iterator[Path]:
    """Yield an empty hidden folder, whose files become those of `folder` when the block succeeds.

    A new folder appears by one rename. An existing one may be a mount point or a working directory, so it stays, and
    gets the files as in `move_files`. A kill can leave the hidden folder, which the next call removes.
    """
    existed = folder.exists()
    staging = folder / UNFINISHED if existed else folder.with_name(f".{folder.name}{UNFINISHED}")
    shutil.rmtree(staging, ignore_errors=True)
    staging.mkdir(parents=True)
    try:
        yield staging
        if existed:
            move_files(staging, folder, last)
        else:
            staging.rename(folder)
    finally:
        shutil.rmtree(staging, ignore_errors=True)


def move_files(staging: Path, folder: Path, last: str) -> None:
    """Move finished files into a folder. The one named `last` goes last, since readers take it as the sign of all."""
    for path in sorted(staging.iterdir(), key=lambda path: path.name == last):
        path.replace(folder / path.name)
