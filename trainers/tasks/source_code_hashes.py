"""Hashes of a task's source files, for detecting that its code has changed."""

from __future__ import annotations

import importlib
import importlib.util
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import TypeAlias

from ripieno._shared.code_importer import read_source
from ripieno._shared.run_logging import contain_logging

Sources: TypeAlias = tuple[tuple[str, str], ...]
SourceFiles: TypeAlias = tuple[Path, list[Path]]
"""A task's import root, and the files under it that the task imports."""

DIGITS = 16  # hex digits kept of a hash
INSTALLED = tuple(f"{os.sep}{name}{os.sep}" for name in ("site-packages", "dist-packages"))

_remembered: dict[tuple[str, str], SourceFiles] = {}


def hash_sources(task: str) -> Sources:
    """Return (relative path, hash) of the task's module and of the modules imported from its import root.

    Ripieno, the standard library and installed packages are excluded. The result is empty if `task`
    (`package.module:Class`) cannot be imported.
    """
    root, files = _remembered.get(_identify(task)) or list_source_files(task)
    return tuple((str(file.relative_to(root)), _hash_file(file)) for file in files)


def list_source_files(task: str) -> SourceFiles:
    """Import the task's module and return its files, including those that it has imported since."""
    root, own = _locate_module(task)
    return root, sorted({own, *_iter_imported_files(root)}) if own else []


def remember_source_files(task: str, files: SourceFiles) -> None:
    """Let `hash_sources` use the files listed by another process, which has run the task."""
    _remembered[_identify(task)] = files


def _identify(task: str) -> tuple[str, str]:
    """Return the task and the location of its top-level module, without importing it."""
    with suppress(ImportError, ValueError):
        if found := importlib.util.find_spec(task.partition(":")[0].partition(".")[0]):
            return task, found.origin or str(found.submodule_search_locations)
    return task, ""


def find_changed_sources(task: str, sources: Sources) -> tuple[str, ...]:
    """Return the files among `sources` whose content differs now."""
    root, own = _locate_module(task)
    return tuple(name for name, known in sources if own and _hash_file(root / name) != known)


def _locate_module(task: str) -> tuple[Path, Path | None]:
    """Return the import root of the task's module and the module's file, or None for the file if there is none."""
    name = task.partition(":")[0]
    with suppress(Exception), contain_logging():  # the user's module may raise anything; `load_task` reports it
        file = importlib.import_module(name).__file__
        if file is not None:
            own = Path(file).resolve()
            return own.parents[name.count(".") + (own.name == "__init__.py")], own
    return Path(), None


def _iter_imported_files(root: Path) -> Iterator[Path]:
    """Yield the user's imported files under `root`. Filters first, since resolving a virtualenv's paths is slow."""
    library = Path(os.__file__).resolve().parent
    for module in list(sys.modules.values()):
        file = getattr(module, "__file__", None)
        if not file or not file.startswith(str(root)) or not file.endswith(".py"):
            continue
        if module.__name__.partition(".")[0] == "ripieno" or any(folder in file for folder in INSTALLED):
            continue
        path = Path(file).resolve()
        if path.is_relative_to(root) and not path.is_relative_to(library):
            yield path


def _hash_file(file: Path) -> str:
    """Return the file's hash, or "" if it cannot be read."""
    try:
        return sha256(read_source(file)).hexdigest()[:DIGITS]
    except OSError:
        return ""
