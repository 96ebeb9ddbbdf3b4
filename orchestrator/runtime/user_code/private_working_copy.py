"""A copy of the working directory, in which relative paths still find their files."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from itertools import islice, pairwise
from pathlib import Path
from typing import NamedTuple

from ripieno.cluster.zip_archives import FileContent

MAX_FILE_BYTES = 16 << 20
MAX_FOLDER_FILES = 1000
MAX_TOTAL_BYTES = 256 << 20

LISTING = ".ripieno-copied.json"
"""The file in a copy's root with the modification time of each file and link that was put there."""


class Contents(NamedTuple):
    """What a working copy has of its own. Paths are those of the original.

    Attributes:
        replaced: Source files that get this content.
        only: If given, just these files are copied, so that writes to all others reach the original at once.
        shared: Files and folders that stay links, even if they do not exist yet.
    """

    replaced: Mapping[Path, FileContent] = {}
    only: Collection[Path] | None = None
    shared: Collection[Path] = ()


class WorkingCopy:
    """A folder, rebuilt with its whole path below the folder `root`.

    Its small files are copied. Large files, large or hidden folders, state folders and the entries of its parents
    become links.

    Attributes:
        folder: The copy.
    """

    def __init__(self, original: Path, root: Path) -> None:
        self._original = original
        self._root = root.resolve()
        self.folder = self._locate(original)
        self._remaining_bytes = MAX_TOTAL_BYTES

    def create(self, contents: Contents = Contents()) -> None:  # noqa: B008
        """Fill the empty or missing root. Raises OSError."""
        self.folder.mkdir(parents=True, exist_ok=True)
        self._link_parents()
        needed = {folder for path in (*contents.replaced, *contents.shared) for folder in path.parents}
        allowed = None if contents.only is None else {folder for path in contents.only for folder in path.parents}
        self._copy_folder(self._original, contents, needed, allowed)
        for path in contents.shared:
            if not os.path.lexists(link := self._locate(path)) and path.is_relative_to(self._original):
                link.parent.mkdir(parents=True, exist_ok=True)
                link.symlink_to(path)
        for path, content in contents.replaced.items():
            if self.is_private(os.path.realpath(file := self._locate(path))):
                file.parent.mkdir(parents=True, exist_ok=True)
                file.touch(0o777 if content.is_executable else 0o666)
                file.write_bytes(content.data)
        times = {entry.path: _get_time(entry) for entry in iter_entries(self._root)}
        (self._root / LISTING).write_text(json.dumps(times))

    def translate(self, path: str) -> str:
        """Return the copy's counterpart of a path in the original folder, and any other path unchanged."""
        return str(self._locate(Path(path)).resolve()) if Path(path).is_relative_to(self._original) else path

    def is_private(self, real_path: str) -> bool:
        return Path(real_path).is_relative_to(self._root)

    def list_changes(self) -> list[str]:
        """Return the new and modified files and links, relative to `folder`. An unfinished copy has none."""
        try:
            times = json.loads((self._root / LISTING).read_text())
        except FileNotFoundError, ValueError:
            return []
        entries = (entry for entry in iter_entries(self._root) if entry.name != LISTING)
        changed = (entry.path for entry in entries if times.get(entry.path) != _get_time(entry))
        return sorted(os.path.relpath(path, self.folder) for path in changed)

    def list_linked_files(self) -> list[str]:
        """Return the original's files that a write to the copy would change."""
        links = (entry for entry in iter_entries(self.folder) if entry.is_symlink())
        return [os.path.realpath(link) for link in links if link.is_file()]

    def read_changes(self) -> dict[str, bytes]:
        """Return the content of the regular files among `list_changes`."""
        files = {name: self.folder / name for name in self.list_changes()}
        return {name: file.read_bytes() for name, file in files.items() if not file.is_symlink()}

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
            copy = self._locate(parent)
            with suppress(PermissionError):
                for name in set(os.listdir(parent)) - {child.name}:  # noqa: PTH208  # there may be thousands
                    os.symlink(f"{parent}/{name}".replace("//", "/"), f"{copy}/{name}")  # noqa: PTH211

    def _copy_folder(self, folder: Path, contents: Contents, needed: set[Path], allowed: set[Path] | None) -> None:
        """Copy a folder's entries. The subfolders `needed` never become links, and those not `allowed` always do."""
        for entry in sorted(folder.iterdir()):
            target = self._locate(entry)
            if entry in contents.replaced or entry.name == "__pycache__":
                continue
            with suppress(FileNotFoundError, PermissionError):  # the program could not read it either
                if entry in contents.shared:
                    target.symlink_to(entry)
                elif entry in needed or ((allowed is None or entry in allowed) and self._is_small_folder(entry)):
                    target.mkdir()
                    self._copy_folder(entry, contents, needed, allowed)
                elif (contents.only is None or entry in contents.only) and self._take_small_file(entry):
                    shutil.copy2(entry, target)
                else:
                    target.symlink_to(entry)

    def _is_small_folder(self, path: Path) -> bool:
        if not _may_be_copied(path) or not path.is_dir() or self._root.is_relative_to(path):
            return False
        with suppress(OSError):
            is_small = next(islice(iter_entries(path), MAX_FOLDER_FILES, None), None) is None
            return is_small and not any(path.glob("*/journal"))
        return False

    def _take_small_file(self, path: Path) -> bool:
        if not _may_be_copied(path) or not path.is_file():
            return False
        if (size := path.stat().st_size) > min(MAX_FILE_BYTES, self._remaining_bytes):
            return False
        self._remaining_bytes -= size
        return True


def _may_be_copied(path: Path) -> bool:
    return not (path.name.startswith(".") or path.is_symlink())


def _get_time(entry: os.DirEntry[str]) -> int:
    return entry.stat(follow_symlinks=False).st_mtime_ns


def iter_entries(folder: Path | str) -> Iterator[os.DirEntry[str]]:
    """Yield the regular files and the links below a folder, without following links."""
    with os.scandir(folder) as entries:
        for entry in entries:
            if entry.is_symlink() or entry.is_file():
                yield entry
            elif entry.is_dir() and entry.name != "__pycache__":
                yield from iter_entries(entry.path)
