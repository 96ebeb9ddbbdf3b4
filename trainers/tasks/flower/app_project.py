"""A Flower app's project and node config, and imports from its package."""

from __future__ import annotations

import inspect
import sys
import tomllib
from functools import cache
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any

from ripieno.trainers.errors import FlowerAppInvalid
from ripieno.trainers.tasks.class_import_by_name import PATH_SEPARATOR, ImportPathError, import_object
from ripieno.trainers.tasks.flower.project_file import FlowerProject, find_project_above, flatten_table

NODE_CONFIG = "node_config.toml"


@cache
def find_project(module: str) -> FlowerProject:
    """Return the project above the app's imported `module`. Raises FlowerAppInvalid."""
    return find_project_above(_locate_module(module))


def read_node_config(folder: Path) -> dict[str, Any] | None:
    """Return the node config in a site's data folder, if there is one."""
    file = folder / NODE_CONFIG
    return dict(flatten_table(tomllib.loads(file.read_text()))) if file.is_file() else None


def import_from_app(module: str, argument: str, path: str) -> Any:
    """Import a function or class that is defined in the package of the app's `module`, or beside that script.

    A site gets `path` from the server, which must not be able to call other code there.

    Raises:
        FlowerAppInvalid: The object does not exist, or is defined elsewhere.
    """
    file = _locate_module(module)
    depth = module.count(".") + (file.name == "__init__.py")
    folder = file.parents[max(depth - 1, 0)]
    top = path.partition(PATH_SEPARATOR)[0].partition(".")[0]
    is_inside = top == module.partition(".")[0] or (not depth and PathFinder.find_spec(top, [str(folder)]))
    if is_inside or PATH_SEPARATOR not in path:
        try:
            found = import_object(path)
        except ImportPathError as error:
            raise FlowerAppInvalid(argument, f"is {path!r}: {error}") from error
        defining = inspect.getmodule(found) if callable(found) else None
        if Path(getattr(defining, "__file__", None) or "/").resolve().is_relative_to(folder):
            return found
    raise FlowerAppInvalid(argument, f"is {path!r}, but must be a function or class that is defined in {folder}")


@cache
def _locate_module(module: str) -> Path:
    return Path(sys.modules[module].__file__ or module).resolve()
