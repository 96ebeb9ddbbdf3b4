"""The folders in which a run stores the checkpoints that its trials report.

A checkpoint's reference is its path below the run's values: `checkpoints/trial-N.WORK.TOKEN.FILES-BYTES`. WORK is the
work item that saved it. The last part is added once the folder is complete, and lets a reader verify its copy.
"""

from __future__ import annotations

import os
import re
import secrets
import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from shutil import copyfile, rmtree

FOLDER = "checkpoints"
_REF = re.compile(rf"{FOLDER}/trial-\d+\.(?P<work>\d+)\.[0-9a-f]+(\.\d+-\d+)?")


class CheckpointFolders:
    """The checkpoints below the folder `values` of one run. Any method may raise OSError."""

    def __init__(self, values: Path) -> None:
        self.path = values / FOLDER

    def store(self, trial: int, work_id: int, fill: Callable[[Path], None], *, sync: bool = True) -> str:
        """Have `fill` write a new folder, and return its reference. With `sync`, it would then survive a power loss."""
        draft = self.path / f"trial-{trial:d}.{work_id:d}.{secrets.token_hex(4)}"
        draft.mkdir(mode=0o700, parents=True)
        try:
            fill(draft)
            for path in (*draft.rglob("*"), draft) if sync else ():
                _sync(path)
            folder = draft.rename(f"{draft}.{_measure(draft)}")
        except BaseException:
            rmtree(draft, ignore_errors=True)
            raise
        if sync:
            _sync(self.path)
        return f"{FOLDER}/{folder.name}"

    def locate(self, ref: str) -> Path:
        """Return a checkpoint's folder, which may have been deleted."""
        if not _REF.fullmatch(ref):
            raise FileNotFoundError(f"{ref!r:.80} is not the path of a checkpoint")
        return self.path.parent / ref

    def count(self, trial: int) -> int:
        return len([*self.path.glob(f"trial-{trial:d}.*")])

    def list_work_ids(self) -> dict[str, int]:
        """Return the ID of the work item that wrote each folder, by reference. Incomplete folders are included."""
        matches = (_REF.fullmatch(f"{FOLDER}/{folder.name}") for folder in self.path.glob("*"))
        return {match[0]: int(match["work"]) for match in matches if match}


def list_checkpoint_files(folder: Path) -> list[str]:
    """Return the relative paths of a folder's files, including symbolic links to files."""
    return sorted(str(file.relative_to(folder)) for file in folder.rglob("*") if file.is_file())


def copy_files(source: Path, target: Path, *, link: bool = False) -> None:
    """Copy a folder's files into another. With `link`, use hard links where the file system allows them."""
    for name in list_checkpoint_files(source):
        original = source / name
        copy = target / name
        copy.parent.mkdir(parents=True, exist_ok=True)
        if link and not original.is_symlink():
            with suppress(OSError):
                os.link(original, copy)
                continue
        copyfile(original, copy)
        if original.stat().st_mode & stat.S_IXUSR:
            copy.chmod(copy.stat().st_mode | stat.S_IXUSR)


def require_complete(copy: Path, ref: str) -> None:
    """Raise FileNotFoundError unless a copy has as many files and bytes as the checkpoint had."""
    if _measure(copy) != ref.rpartition(".")[2]:
        raise FileNotFoundError(f"the checkpoint values/{ref} is missing or incomplete")


def _measure(folder: Path) -> str:
    sizes = [(folder / name).stat().st_size for name in list_checkpoint_files(folder)]
    return f"{len(sizes)}-{sum(sizes)}"


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
