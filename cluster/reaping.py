"""Removal of shared folders whose owner has died. Needs only the standard library, so the fork server can use it."""

import fcntl
import os
import secrets
import shutil
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path

OWNER = ".owner"
"""Flocked by the process that created a folder, for as long as it lives."""

SCRATCH = ".ripieno-scratch"
"""Marks a folder whose values are of no use once its owner is gone."""

PROCESS = secrets.token_hex(4)  # process ids of two containers may be alike
_numbers = count()


def reap(parent: Path, prefix: str, but: Path | None = None) -> list[Path]:
    """Removes from `parent` the folders that begin with `prefix` and whose owner is gone; returns what was removed.

    but: one that somebody is to inherit.
    Safe at any time and from any process: an owner that lives holds a lock, whatever container it lives in.
    """
    found = (path for path in sorted(parent.iterdir()) if path.name.startswith((prefix, f".{prefix}")))
    return [path for path in found if path != but and reap_folder(path)]


def make_unique_name() -> str:
    """A name that nothing in any folder has, of whatever process and object."""
    return f"{os.getpid()}-{PROCESS}-{next(_numbers)}"


def reap_scratch(parent: Path) -> None:
    """Remove the scratch folders in `parent` whose owner is gone. Never raises."""
    with suppress(OSError):
        for entry in list(list_entries(parent)):
            if os.access(f"{entry.path}/{SCRATCH}", os.F_OK):
                reap_folder(Path(entry.path))


def reap_folder(path: Path, heir: Path | None = None) -> bool:
    """Remove one folder if its owner is gone, and return whether it was. heir: a folder that gets its values."""
    try:
        owner = os.open(path / OWNER, os.O_RDWR)
    except OSError:  # not such a folder, being made this instant, or another user's
        return False
    try:
        fcntl.flock(owner, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if os.fstat(owner).st_ino != (path / OWNER).stat().st_ino:  # another was quicker, and a new one may be there
            return False
        if heir is not None and path.stat().st_uid == os.geteuid():  # nobody else's are to be believed
            for value in [entry for entry in list_entries(path) if not entry.name.startswith(".")]:
                Path(value.path).rename(heir / value.name)
        remove_folder(path)
        return True
    except (BlockingIOError, FileNotFoundError):
        return False
    finally:
        os.close(owner)


def remove_folder(path: Path) -> None:
    """By who holds the owner's lock. It is gone at once for all who would still write into it, and the lock's file goes
    last: what is left by one who is killed at this can be reaped."""
    aside = path if path.name.startswith(".") else path.with_name(f".{path.name}-{make_unique_name()}")
    try:
        path.rename(aside)
        for entry in list(list_entries(aside)):
            if entry.is_dir():
                shutil.rmtree(entry)
            elif entry.name != OWNER:
                Path(entry).unlink()
        (aside / OWNER).unlink()
        aside.rmdir()
    except BaseException:  # a signal wants this process to end
        shutil.rmtree(aside, ignore_errors=True)
        raise


def list_entries(folder: Path | str) -> Iterator[os.DirEntry[str]]:
    with suppress(FileNotFoundError), os.scandir(folder) as entries:
        yield from entries
