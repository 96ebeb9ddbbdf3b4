"""Import of a `package.module:name` path from the user's code."""

from __future__ import annotations

import importlib
import re
import sys
import sysconfig
from pathlib import Path
from types import ModuleType
from typing import Any

import torch

from ripieno._shared.code_importer import is_copy
from ripieno._shared.run_logging import contain_logging
from ripieno.trainers.errors import suggest_name
from ripieno.trainers.rng_seeding import seed_rngs
from ripieno.trainers.user_code_exit_guard import intercept_exits

PATH_SEPARATOR = ":"
"""Separator of the module and the name."""

MAX_LISTED_FOLDERS = 2
"""Number of folders that a "no module" message lists: the working directory and the spec's folder."""

STDLIB = sysconfig.get_path("stdlib")
INSTALLED = re.compile("(site|dist)-packages")

CPU = torch.device("cpu")

_importing: list[str] = []  # stack of the modules that `import_object` is importing


class ImportPathError(Exception):
    """A path does not resolve. The message is the reason, as a clause."""


def import_object(path: str) -> Any:
    """Import the object at `path` from `sys.path`, with the RNGs seeded identically in every process.

    Raises:
        ImportPathError: The module or the name does not exist. Errors raised by the module itself pass through.
    """
    module_name, colon, name = path.partition(PATH_SEPARATOR)
    if colon and module_name.endswith(".py"):
        raise ImportPathError(f"write it as {module_name.removesuffix('.py').strip('./').replace('/', '.')}:{name}")
    if not (colon and module_name and name):
        raise ImportPathError("write it as package.module:Class")
    if module_name == "__main__":
        raise ImportPathError("worker processes cannot import __main__; use the file's name, as in script:Class")
    with seed_rngs(0, CPU):
        module = _import_module(module_name)
    if not hasattr(module, name):
        own = [other for other, value in vars(module).items() if getattr(value, "__module__", "") == module_name]
        raise ImportPathError(f"{module_name} has no {name!r}{suggest_name(name, own)}")
    return getattr(module, name)


def get_importing_module() -> str:
    """Return the name of the user module that is being imported, or ""."""
    return _importing[-1] if _importing else ""


def _import_module(name: str) -> ModuleType:
    _importing.append(name)
    try:
        with intercept_exits(), contain_logging():
            return importlib.import_module(name)
    except ModuleNotFoundError as error:
        if error.name is None or not f"{name}.".startswith(f"{error.name}."):
            raise  # a dependency of the user's module is missing
        searched = "".join(f"in {folder} or " for folder in _list_user_folders()[:MAX_LISTED_FOLDERS])
        raise ImportPathError(f"there is no module {error.name!r} {searched}among the installed packages") from error
    finally:
        _importing.pop()


def _list_user_folders() -> list[str]:
    """Return the `sys.path` folders after the standard library, without site-packages."""
    others = [folder for folder in sys.path if not INSTALLED.search(folder) and not is_copy(folder)]
    pythons = max((number for number, folder in enumerate(others, start=1) if folder.startswith(STDLIB)), default=0)
    return [folder for folder in others[pythons:] if Path(folder).is_dir()]
