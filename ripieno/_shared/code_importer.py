"""Imports from a run's copy of its source files.

A copy is a folder with a manifest and one ZIP file for each copied folder. It is active while it is on `sys.path`, so
it reaches every process that inherits the import path. A module gets its text from the copy, but keeps its original
`__file__`, so that paths to data beside it stay valid. Modules that the copy lacks are imported as usual.

A command's hooks in `run_logging/script_startup` import this file through a link, in a Python that may be older and
lack Ripieno.
"""

# ruff: noqa: PTH100, PTH112, PTH116, PTH118, PTH120, PTH123 (every import passes through here, and pathlib is slow)

from __future__ import annotations

import io
import json
import linecache
import os
import sys
import zipfile
import zlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from importlib.machinery import ExtensionFileLoader, ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import decode_source, spec_from_file_location
from pathlib import Path
from types import CodeType
from typing import Any, NamedTuple

COPY_SUFFIX = ".ripieno-sources"
MANIFEST = "manifest.json"

REWRITTEN = "RIPIENO_REWRITTEN"
"""A variable with a folder that has a mark for each source file that a command has written itself."""


class CopiedFolder(NamedTuple):
    """One folder of a copy.

    Attributes:
        path: Its original absolute path.
        sha256: The hash and name of its ZIP file.
        commit: As `get_git_commit` returns it. An untracked source file also makes it dirty.
        ignored: The files that must not be shared, because Git ignores them or they hold pickles.
    """

    path: str
    sha256: str
    commit: str
    ignored: tuple[str, ...]


class CodeCopy(NamedTuple):
    """A copy in memory: its folders, and their ZIP files by hash."""

    folders: tuple[CopiedFolder, ...] = ()
    archives: Mapping[str, bytes] = {}

    @staticmethod
    def read(copy: Path) -> CodeCopy:
        """Read a copy from its folder. Raises OSError."""
        folders = read_manifest(copy)
        return CodeCopy(folders, {folder.sha256: (copy / f"{folder.sha256}.zip").read_bytes() for folder in folders})

    def encode(self) -> dict[str, bytes]:
        """Return the files of the copy's folder by name."""
        files = {f"{folder.sha256}.zip": self.archives[folder.sha256] for folder in self.folders}
        return files | {MANIFEST: json.dumps({"folders": [folder._asdict() for folder in self.folders]}).encode()}

    def extend(self, other: CodeCopy) -> CodeCopy:
        """Return this copy with those folders of `other` that it lacks."""
        folders = {folder.path: folder for folder in (*other.folders, *self.folders)}
        return CodeCopy(tuple(folders[path] for path in sorted(folders)), {**other.archives, **self.archives})


def read_manifest(copy: Path) -> tuple[CopiedFolder, ...]:
    """Return the folders of a copy. Raises OSError."""
    try:
        rows = json.loads((copy / MANIFEST).read_bytes())["folders"]
        return tuple(CopiedFolder(row["path"], row["sha256"], row["commit"], tuple(row["ignored"])) for row in rows)
    except (ValueError, LookupError, TypeError) as error:
        raise OSError(f"{copy / MANIFEST} is damaged ({error})") from None


class SourceFiles:
    """The files of a copy by their original absolute paths. Raises OSError if the copy is damaged."""

    def __init__(self, copy: CodeCopy) -> None:
        self.roots = copy.folders
        self.members: dict[str, tuple[zipfile.ZipFile, zipfile.ZipInfo]] = {}
        self.folders: set[str] = set()
        for root in self.roots:
            try:
                archive = zipfile.ZipFile(io.BytesIO(copy.archives[root.sha256]))
            except (ValueError, zipfile.BadZipFile) as error:
                raise OSError(f"{root.sha256}.zip, the run's copy of {root.path}, is damaged ({error})") from None
            for info in archive.infolist():
                self._add(f"{root.path.rstrip('/')}/{info.filename}", (archive, info))
        self.module_names = {path.rpartition("/")[2].partition(".")[0] for path in (*self.members, *self.folders)}

    def read(self, file: str) -> bytes | None:
        """Return a file's content, or None if the copy lacks it or the command has written it since."""
        member = self.members.get(os.path.abspath(file)) or self.members.get(os.path.realpath(file))
        if member is None or (REWRITTEN in os.environ and os.access(locate_mark(file), os.F_OK)):
            return None
        return member[0].read(member[1])

    def has_folder(self, folder: str) -> bool:
        return os.path.abspath(folder) in self.folders or os.path.realpath(folder) in self.folders

    def find_module_file(self, folder: str, name: str) -> str | None:
        """Return the file that `import name` would find in a folder of the import path."""
        stem = os.path.join(os.path.abspath(folder), *name.split("."))
        return next((file for file in (f"{stem}/__init__.py", f"{stem}.py") if self.read(file) is not None), None)

    def add_locations(self, translate: Callable[[str], str]) -> None:
        """Also offer each file under the path that `translate` returns for it."""
        for file, member in [*self.members.items()]:
            self._add(translate(file), member)

    def _add(self, file: str, member: tuple[zipfile.ZipFile, zipfile.ZipInfo]) -> None:
        self.members[file] = member
        while (file := file.rpartition("/")[0]) and file not in self.folders:
            self.folders.add(file)


def locate_mark(file: str) -> str:
    """Return the path of a file's mark in the folder `REWRITTEN`."""
    return f"{os.environ[REWRITTEN]}/{zlib.crc32(os.fsencode(os.path.realpath(file)))}"


def cache_lines(file: str, source: bytes) -> None:
    """Give a file's text to tracebacks, TorchScript and Triton. An entry without a time is never read again."""
    linecache.cache[file] = (len(source), None, io.StringIO(decode_source(source)).readlines(), file)


class CopyLoader(SourceFileLoader):
    """Loads the text `source` as the file `path`. It shares the file's cached bytecode while the two are equal."""

    def __init__(self, name: str, path: str, source: bytes) -> None:
        super().__init__(name, path)
        self.source = source

    def get_data(self, path: str) -> bytes:
        if path == self.path:
            return self.source
        if os.fspath(path).endswith(".pyc") and os.stat(path).st_mtime_ns < os.stat(self.path).st_ctime_ns:
            raise OSError(f"{path} is stale")  # Python compares only whole seconds
        return super().get_data(path)

    def path_stats(self, path: str) -> Mapping[str, Any]:
        stats = super().path_stats(path)
        if super().get_data(path) != self.source:
            raise OSError(f"{path} has changed")
        return stats

    def get_code(self, fullname: str) -> CodeType | None:
        code = super().get_code(fullname)
        cache_lines(self.path, self.source)
        return code


class _CopyFinder:
    """The finder on `sys.meta_path`. It follows the order of the import path, as Python's own does."""

    files: SourceFiles | None = None

    def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        files = self.files
        last = name.rpartition(".")[2]
        if files is None or last not in files.module_names or name.partition(".")[0] == "ripieno":
            return None
        folders = [folder for folder in (sys.path if path is None else path) if isinstance(folder, str)]
        for folder in folders:
            present = PathFinder.find_spec(name, [folder])
            loader = None if present is None else present.loader
            if not isinstance(loader, ExtensionFileLoader) and (file := files.find_module_file(folder, last)):
                return _make_spec(name, file, files)
            if loader is not None:
                return None
        return _find_deleted_namespace(name, folders, files) or _find_editable(name, path, files)


_finder = _CopyFinder()


def _make_spec(name: str, file: str, files: SourceFiles) -> ModuleSpec | None:
    source = files.read(file)
    return None if source is None else spec_from_file_location(name, file, loader=CopyLoader(name, file, source))


def _find_deleted_namespace(name: str, folders: Sequence[str], files: SourceFiles) -> ModuleSpec | None:
    """Return a package without `__init__.py`, if one of its folders exists only in the copy."""
    candidates = (os.path.abspath(os.path.join(folder, name.rpartition(".")[2])) for folder in folders)
    portions = [folder for folder in candidates if files.has_folder(folder) or os.path.isdir(folder)]
    if all(map(os.path.isdir, portions)):
        return None
    spec = ModuleSpec(name, None)
    spec.submodule_search_locations = portions
    return spec


def _find_editable(name: str, path: Sequence[str] | None, files: SourceFiles) -> ModuleSpec | None:
    """Return a copied module that a later finder locates, as that of an editable install does."""
    for finder in sys.meta_path[sys.meta_path.index(_finder) + 1 :]:
        if not hasattr(finder, "find_spec") or getattr(finder, "__name__", "") == "AliasFinder":  # it asks all others
            continue
        if spec := finder.find_spec(name, path):
            return _make_spec(name, spec.origin, files) if spec.origin else None
    return None


def is_copy(folder: object) -> bool:
    """Return whether an entry of the import path is a copy."""
    return str(folder).endswith(COPY_SUFFIX)


def get_active_copy() -> Path | None:
    """Return the first copy on the import path."""
    return next((Path(folder) for folder in sys.path if is_copy(folder)), None)


def get_active_files() -> SourceFiles | None:
    """Return the files that this process imports from."""
    return _finder.files


def follow_import_path() -> None:
    """Import from the first copy on `sys.path`, or from none. Raises OSError if that copy is damaged."""
    copy = get_active_copy()
    if copy is None:
        _finder.files = None
        return
    if _finder.files is None or _finder.files.roots != read_manifest(copy):
        _finder.files = SourceFiles(CodeCopy.read(copy))
    if _finder not in sys.meta_path:
        # A command's script that uses Ripieno has this file's finder already, under the link's name.
        sys.meta_path[:] = [finder for finder in sys.meta_path if type(finder).__name__ != _CopyFinder.__name__]
        sys.meta_path.insert(sys.meta_path.index(PathFinder) if PathFinder in sys.meta_path else 0, _finder)


def read_source(file: Path) -> bytes:
    """Return the text that an import of this file would execute. Raises OSError."""
    copied = None if _finder.files is None else _finder.files.read(str(file))
    return file.read_bytes() if copied is None else copied


def read_copied(file: str) -> bytes | None:
    """Return the active copy's text of a Python file, if it has one."""
    return _finder.files.read(file) if _finder.files is not None and file.endswith(".py") else None


def follow_scripts() -> None:
    """Take the scripts that this process runs from the active copy too."""
    _Script.program = os.path.abspath(getattr(sys, "argv", [""])[0])
    sys.path_hooks.insert(0, _Script)


class _Script(SourceFileLoader):
    """The finder and loader of a script that differs from its copy. Raises ImportError for any other path.

    Python and `runpy.run_path` ask the path hooks whether a script is a package, and then run its `__main__`.
    """

    program = ""

    def __init__(self, path: str) -> None:
        super().__init__("__main__", path)
        if (source := read_copied(path)) is None:
            raise ImportError(path)
        with suppress(SyntaxError, ValueError):  # Python reports a wrong encoding itself
            cache_lines(path, source)
        with suppress(OSError), open(path, "rb") as file:
            if file.read() == source:
                raise ImportError(path)
        self._source = source

    def find_spec(self, name: str, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self, origin=self.path) if name == self.name else None

    def get_code(self, fullname: str) -> CodeType:
        return compile("exec(__loader__.prepare(globals()))", "<frozen ripieno>", "exec", dont_inherit=True)

    def prepare(self, variables: dict[str, Any]) -> CodeType:
        """Undo what sets a package's `__main__` apart from a script, and return the script's code."""
        variables.update(__spec__=None, __package__=None, __cached__=None, __file__=self.path)
        index = sys.path.index(self.path)
        folder = os.path.dirname(os.path.realpath(self.path))
        is_program = variables["__name__"] == "__main__" and os.path.abspath(self.path) == self.program
        sys.path[index : index + 1] = [folder] if is_program else []
        return compile(self._source, self.path, "exec", dont_inherit=True)
