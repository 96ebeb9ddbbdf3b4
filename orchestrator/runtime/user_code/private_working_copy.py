"""A trial's own copy of the working directory, in which relative paths still find their files."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice, pairwise
from pathlib import Path

MAX_ENTRY_BYTES = 16 << 20
MAX_ENTRY_FILES = 1000
MAX_TOTAL_BYTES = 256 << 20


class WorkingCopy:
    """A folder, rebuilt with its whole path below the empty folder `root`.

    Its small entries are copied. Large and hidden ones, state folders and the entries of its parents become links.

    Attributes:
        folder: The copy.
    """

    def __init__(self, original: Path, root: Path) -> None:
        self._original = original
        self._root = root.resolve()
        self.folder = self._locate(original)
        self.folder.mkdir(parents=True, exist_ok=True)
        self._link_parents()
        self._copy_entries()
        self._copied = {file: file.stat().st_mtime_ns for file in _iter_files(self._root)}

    def translate(self, path: str) -> str:
        """Return the copy's counterpart of a path in the original folder, and any other path unchanged."""
        return str(self._locate(Path(path)).resolve()) if Path(path).is_relative_to(self._original) else path

    def is_private(self, real_path: str) -> bool:
        return Path(real_path).is_relative_to(self._root)

    def read_changes(self) -> dict[str, bytes]:
        """Return the new and modified files, by their path relative to `folder`."""
        changed = (file for file in _iter_files(self._root) if self._copied.get(file) != file.stat().st_mtime_ns)
        return {os.path.relpath(file, self.folder): file.read_bytes() for file in changed}

    def write_changes(self, changes: Mapping[str, bytes]) -> None:
        """Restore a result of `read_changes`."""
        for name, content in changes.items():
            file = self.folder / name
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(content)

    def _locate(self, path: Path) -> Path:
        return self._root.joinpath(*path.parts[1:])

    def _link_parents(self) -> None:
        for child, parent in pairwise((self._original, *self._original.parents)):
            with suppress(PermissionError):
                for sibling in set(parent.iterdir()) - {child}:
                    self._locate(sibling).symlink_to(sibling)

    def _copy_entries(self) -> None:
        remaining_bytes = MAX_TOTAL_BYTES
        for entry in sorted(self._original.iterdir()):
            target = self._locate(entry)
            size_bytes = None if self._root.is_relative_to(entry) else _measure_copy(entry)
            if size_bytes is None or size_bytes > min(MAX_ENTRY_BYTES, remaining_bytes):
                target.symlink_to(entry)
                continue
            remaining_bytes -= size_bytes
            with suppress(FileNotFoundError, PermissionError, shutil.Error):  # the trial could not read it either
                if entry.is_dir():
                    shutil.copytree(entry, target, symlinks=True)
                else:
                    shutil.copy2(entry, target)


def _measure_copy(entry: Path) -> int | None:
    """Return the bytes of a file or folder, or None if it must not be copied."""
    with suppress(OSError):
        if entry.name.startswith(".") or entry.is_symlink():
            return None
        if entry.is_file():
            return entry.stat().st_size
        files = [*islice(_iter_files(entry), MAX_ENTRY_FILES + 1)]
        if entry.is_dir() and len(files) <= MAX_ENTRY_FILES and not any(entry.glob("*/journal")):
            return sum(file.stat().st_size for file in files)
    return None


def _iter_files(folder: Path) -> Iterator[Path]:
    """Yield the regular files below a folder, without following links."""
    with os.scandir(folder) as entries:
        for entry in entries:
            if entry.is_file(follow_symlinks=False):
                yield Path(entry)
            elif entry.is_dir(follow_symlinks=False) and entry.name != "__pycache__":
                yield from _iter_files(Path(entry))
