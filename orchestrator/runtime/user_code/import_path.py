"""The import path for tasks.

User folders come after the standard library and before installed packages. A user's random.py then shadows nothing, and
no installed `utils` shadows the user's.
"""

from __future__ import annotations

import json
import os
import re
import sys
import sysconfig
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache
from itertools import takewhile
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

import ripieno
from ripieno._shared.aliases import is_ripieno_checkout
from ripieno._shared.code_importer import follow_import_path, get_active_files, is_copy

ROOT = Path(ripieno.__file__).resolve().parents[1]
"""The folder that contains the running `ripieno` package."""
INSTALLED = {"site-packages", "dist-packages"}

_added: set[str] = set()


def add_import_paths(*folders: Path | str) -> None:
    """Add folders to the import path, in priority order.

    Another Ripieno checkout, in which a run was started, goes last: its tasks are found, but its own code is not used.
    """
    paths = list(dict.fromkeys(map(str, folders)))
    copies = [folder for folder in paths if _is_another_ripieno(folder)]
    others = [folder for folder in sys.path if folder not in paths]
    index = max((number for number, folder in enumerate(others, start=1) if _is_stdlib(folder)), default=0)
    users = [folder for folder in paths if folder not in copies]
    last = [str(ROOT), *copies] if copies else []
    sys.path[:] = dict.fromkeys([*others[:index], *users, *others[index:], *last])
    follow_import_path()


@contextmanager
def import_temporarily(folder: Path) -> Iterator[None]:
    """Import from a spec's folder, and forget its modules afterwards. The next spec may have another `task.py`."""
    path = [*sys.path]
    imported = {*sys.modules}
    add_import_paths(Path.cwd(), folder)
    try:
        yield
    finally:
        sys.path[:] = path
        for name in sys.modules.keys() - imported:
            package = name.partition(".")[0]
            if package not in imported and ((folder / package).is_dir() or (folder / f"{package}.py").exists()):
                file = getattr(sys.modules[name], "__file__", None)
                if file and Path(file).is_relative_to(folder) and not _is_installed(file):
                    del sys.modules[name]


@contextmanager
def track_added_folders() -> Iterator[None]:
    """Remember the folders that a call such as `ripieno.load` leaves in front, where its model may still need them."""
    put_first_by_user = takewhile(lambda folder: not _is_stdlib(folder), sys.path)
    _added.difference_update(put_first_by_user)
    before = _list_leading_folders()
    try:
        yield
    finally:
        _added.update(folder for folder in _list_leading_folders() if folder not in before)


@contextmanager
def prefer_own_folders() -> Iterator[bool]:
    """Put the folders of `track_added_folders` behind the caller's for a block, and yield whether there are any.

    A new run would otherwise train the `task.py` of the project whose run was loaded last.
    """
    leading = _list_leading_folders()
    added = [folder for folder in leading if folder in _added]
    if not added:
        yield False
        return
    sys.path[: len(leading)] = [*(folder for folder in leading if folder not in added), *added]
    try:
        yield any(Path(folder) != Path.cwd() and is_user_path(folder) for folder in added)
    finally:
        sys.path.sort(key=lambda folder: leading.index(folder) if folder in leading else len(leading))


def _list_leading_folders() -> list[str]:
    """Return the entries before the installed packages. A package's own subfolder, such as Ray's, may be among them."""
    return [*takewhile(lambda folder: Path(folder).name not in INSTALLED, sys.path)]


def add_package_path(packages: str) -> None:
    """Put a run's extra packages after the user's folders, and before all other installed packages."""
    others = [folder for folder in sys.path if folder != packages]
    index = next((number for number, folder in enumerate(others) if _is_installed(folder)), len(others))
    sys.path[:] = [*others[:index], packages, *others[index:]]


def list_user_folders(*, with_cwd: bool = True) -> tuple[str, ...]:
    """Return the entries of sys.path that are not the standard library, installed packages or installed programs.

    Args:
        with_cwd: Return the entry "", which a notebook has, as the working directory.
    """
    programs = sysconfig.get_path("scripts")  # on the path of a process that was started as `ripieno`
    entries = dict.fromkeys(folder or str(Path.cwd()) for folder in sys.path if folder or with_cwd)
    folders = (folder for folder in entries if is_user_path(folder) and not is_copy(folder))
    return tuple(folder for folder in folders if folder != programs and _has_code(folder))


def is_user_path(path: str) -> bool:
    """Return whether a path is outside the standard library and the installed packages."""
    return not _is_stdlib(path) and not _is_installed(path)


def list_code_folders(folders: Iterable[str]) -> list[str]:
    """Return the real paths of those folders that exist, and of the editable packages that have none of them.

    The first folder is the working directory. Any other is left out if `pip install --target` has filled it.
    """
    paths = [Path(folder).resolve() for folder in folders if folder]
    paths[1:] = [path for path in paths[1:] if os.access(path, os.R_OK) and not any(path.glob("*.dist-info"))]
    paths += [project for project in _iter_editable_projects() if not any(p.is_relative_to(project) for p in paths)]
    return [str(path) for path in dict.fromkeys(paths) if os.access(path, os.R_OK) and path != path.parent]


def list_script_folders(spec: Mapping[str, Any], cwd: str) -> list[str]:
    """Return the folders of the Python scripts outside the working directory that a spec's command names."""
    command = spec.get("command") or (spec.get("search") or {}).get("command") or ()
    words = command.get("args", ()) if isinstance(command, Mapping) else command
    text = words if isinstance(words, str) else " ".join(map(str, words))
    scripts = (Path(cwd, name).resolve() for name in re.findall(r"(?<!\S)[\w./+@~-]{1,1000}\.py\b", text))
    outside = (script for script in scripts if not script.is_relative_to(Path(cwd).resolve()))
    return [str(script.parent) for script in outside if os.access(script, os.R_OK) and is_user_path(str(script))]


def _iter_editable_projects() -> Iterator[Path]:
    """Yield the folders of the packages that `pip install -e` has installed, except Ripieno; see PEP 610."""
    for folder in filter(_is_installed, sys.path):
        for record in Path(folder).glob("*.dist-info/direct_url.json"):
            with suppress(OSError, ValueError, LookupError):
                origin = json.loads(record.read_bytes())
                if origin["dir_info"]["editable"] and not record.parent.name.startswith("ripieno-"):
                    yield Path(unquote(urlsplit(origin["url"]).path)).resolve()


def _has_code(folder: str) -> bool:
    copied = get_active_files()
    return Path(folder).is_dir() or (copied is not None and copied.has_folder(folder))


def _is_another_ripieno(folder: str) -> bool:
    return is_ripieno_checkout(Path(folder)) and Path(folder).resolve() != ROOT


def _is_installed(folder: str) -> bool:
    return not INSTALLED.isdisjoint(Path(folder).parts)


@cache
def _locate_stdlib() -> str:
    return sysconfig.get_path("stdlib") + os.sep


def _is_stdlib(folder: str) -> bool:
    return f"{folder}{os.sep}".startswith(_locate_stdlib()) and not _is_installed(folder)
