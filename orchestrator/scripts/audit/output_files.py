"""The files that a script's loop has written, and which its first lines may overwrite or delete when it resumes.

Libraries write files without Python's knowledge, so they are found by their times, among the files that the script has
open or that its texts name. Other runs may write in the same working directory.
"""

from __future__ import annotations

import os
import tempfile
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

import psutil

MAX_ENTRIES = 5000  # below one folder
MAX_PATH = 512
MIN_NAME = 3
BLOCKS = 16
BLOCK_BYTES = 4096
SYSTEM_FOLDERS = ("/dev", "/proc", "/sys")
PASSED_OVER = (".", "__pycache__", "mlflow.db", "mlruns", "wandb")
TEMPORARY_ENDINGS = (".lock", ".tmp", ".py", ".ipynb")
LOG_ENDINGS = (".log", ".out", ".txt")


class Output(NamedTuple):
    """A file at a save.

    Attributes:
        inodes: Those of its folder and of that folder's parents.
    """

    size: int
    digest: int
    inodes: list[int]


def find_outputs(texts: Collection[str], since_s: float, own: Path, checkpoints: str) -> set[str]:
    """Return the paths of the files that were written after a Unix time.

    Args:
        texts: Those of the script's variables and source files.
        own: The folder of the automatic checkpoints. It and the folders around it are left out.
        checkpoints: The script's own checkpoint folder, or "".
    """
    names = {text for text in texts if 0 < len(text) < MAX_PATH and "\n" not in text and "\0" not in text}
    candidates = {*_list_open_files(), *_Search(names, own, checkpoints).list_files()}
    outputs = set()
    for path in candidates:
        with suppress(OSError):
            if not path.name.endswith(TEMPORARY_ENDINGS) and path.stat().st_mtime >= since_s:
                outputs.add(shorten_path(path))
    return outputs


def shorten_path(path: Path) -> str:
    """Return a path that stays valid if the working directory is another at the next start."""
    path = Path(os.path.abspath(path))  # noqa: PTH100  # it keeps links
    return str(path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path)


def describe_outputs(paths: Collection[str]) -> dict[str, Output]:
    outputs = {}
    for path in sorted(paths):
        with suppress(OSError):
            size = Path(path).stat().st_size
            inodes = [folder.stat().st_ino for folder in Path(path).parents]
            outputs[path] = Output(size, _digest_start(Path(path), size), inodes)
    return outputs


def list_damage(outputs: Mapping[str, Output], moved: Mapping[str, str], began_s: float) -> Iterator[tuple[str, str]]:
    """Yield each output that this start has lost, with what happened to it. Appending to a file loses nothing.

    Args:
        moved: This start's path for each that names a new file or folder at every start.
        began_s: The Unix time of this start. An earlier change is the user's, or that of a step after the save.
    """
    for name, output in outputs.items():
        path = Path(name)
        if problem := _find_damage(path, output, began_s):
            yield name, problem
        elif not (path.suffix in LOG_ENDINGS or "tfevents" in path.name):  # a log may continue elsewhere
            current = Path(follow_move(name, moved))
            if current != path and path.exists() and not _begins_with(current, describe_outputs([name])[name]):
                yield name, f"is not in this start's {current}"


def follow_move(name: str, moved: Mapping[str, str]) -> str:
    earlier = max((path for path in moved if Path(name).is_relative_to(path)), key=len, default=None)
    return name if earlier is None else str(moved[earlier] / Path(name).relative_to(earlier))


def _find_damage(path: Path, output: Output, began_s: float) -> str:
    with suppress(OSError):
        is_touched = path.stat().st_ctime >= began_s
        return "was overwritten before the loop" if is_touched and not _begins_with(path, output) else ""
    for folder, inode in zip(path.parents, output.inodes, strict=False):
        with suppress(OSError):
            status = folder.stat()
            return "" if status.st_ino == inode and status.st_mtime < began_s else "is missing"
    return "is missing"


def _begins_with(path: Path, output: Output) -> bool:
    with suppress(OSError):
        return path.stat().st_size >= output.size and _digest_start(path, output.size) == output.digest
    return False


def _digest_start(path: Path, size: int) -> int:
    """Return a checksum of some blocks among a file's first bytes, including both ends."""
    digest = 0
    with path.open("rb", buffering=0) as file:
        for offset in sorted({max(0, size - BLOCK_BYTES) * number // (BLOCKS - 1) for number in range(BLOCKS)}):
            file.seek(offset)
            digest = crc32(file.read(min(BLOCK_BYTES, size)), digest)
    return digest


def _list_open_files() -> Iterator[Path]:
    """Yield those that are being written, apart from the standard streams' and hidden ones."""
    with suppress(psutil.Error):
        for file in psutil.Process().open_files():
            path = Path(shorten_path(Path(file.path)))
            is_hidden = any(part.startswith(PASSED_OVER) for part in path.parts)
            is_temporary = path.is_absolute() and path.is_relative_to(tempfile.gettempdir())
            if file.fd > 2 and getattr(file, "mode", "r") != "r" and not (is_hidden or is_temporary):
                yield path


class _Search:
    """A named folder counts whole. In one that holds other named folders, only the entries with a known name do."""

    def __init__(self, names: set[str], own: Path, checkpoints: str) -> None:
        self._own = own.absolute()
        self._files: list[Path] = []
        self._folders = {Path.cwd()}
        for name in names:
            for text in (name, os.path.dirname(name)):  # noqa: PTH120  # a text may be the start of a file's path
                self._add(os.path.abspath(text))  # noqa: PTH100
        if checkpoints and Path(checkpoints).is_dir():
            self._folders.add(Path(checkpoints))
        parts = {part for name in names for part in name.split("/") if len(part) >= MIN_NAME}
        self._parts = tuple(parts)

    def list_files(self) -> Iterator[Path]:
        yield from self._files
        holders = {parent for folder in self._folders for parent in folder.parents} | {Path.cwd()}
        for folder in self._folders:
            yield from filter(None, islice(self._walk(folder, holders), MAX_ENTRIES))

    def _walk(self, folder: Path, holders: set[Path]) -> Iterator[Path | None]:
        """Yield each entry that is a wanted file, and None for any other."""
        pending = deque([folder])
        while pending:
            current = pending.popleft()
            with suppress(OSError), os.scandir(current) as entries:
                for entry in entries:
                    is_named = entry.name.startswith(self._parts) or entry.name.endswith(self._parts)
                    is_wanted = not entry.name.startswith(PASSED_OVER) and (is_named or current not in holders)
                    yield Path(entry.path) if is_wanted and entry.is_file() else None
                    if is_wanted and entry.is_dir(follow_symlinks=False) and self._is_new(Path(entry.path), holders):
                        pending.append(Path(entry.path))

    def _add(self, text: str) -> None:
        if os.path.isfile(text):  # noqa: PTH113  # it accepts any text
            if not text.startswith(SYSTEM_FOLDERS) and not os.path.basename(text).startswith(PASSED_OVER):  # noqa: PTH119
                self._files.append(Path(text))
        elif os.path.isdir(text) and self._may_enter(Path(text)):  # noqa: PTH112
            self._folders.add(Path(text))

    def _is_new(self, folder: Path, holders: set[Path]) -> bool:
        return folder not in self._folders and folder not in holders and self._may_enter(folder)

    def _may_enter(self, folder: Path) -> bool:
        is_shared = folder in (Path.home(), Path(tempfile.gettempdir())) or Path.cwd().is_relative_to(folder)
        is_own = self._own.is_relative_to(folder) or folder.is_relative_to(self._own)
        return not (is_shared or is_own or str(folder).startswith(SYSTEM_FOLDERS))
