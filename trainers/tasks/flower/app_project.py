"""A Flower app's run config and node config, and imports from its package."""

from __future__ import annotations

import inspect
import sys
import tomllib
from collections.abc import Iterator, Mapping
from functools import cache
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any

from ripieno.trainers.errors import FlowerAppInvalid, suggest_name
from ripieno.trainers.tasks.class_import_by_name import PATH_SEPARATOR, ImportPathError, import_object

NODE_CONFIG = "node_config.toml"


def build_run_config(module: str, overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Return [tool.flwr.app.config] of the pyproject.toml above the app's `module`, with overrides.

    Raises:
        FlowerAppInvalid: That table exists and lacks one of the overridden keys, which `flwr run` also rejects.
    """
    defaults = _read_project_config(_locate_module(module))
    changed = dict(_flatten(overrides))
    if defaults and (unknown := sorted(changed.keys() - defaults.keys())):
        problem = f"has the key {unknown[0]!r}, which is not in [tool.flwr.app.config] of the app's pyproject.toml"
        raise FlowerAppInvalid("run_config", problem + suggest_name(unknown[0], [*defaults]))
    return {**defaults, **changed}


def read_node_config(folder: Path) -> dict[str, Any] | None:
    """Return the node config in a site's data folder, if there is one."""
    file = folder / NODE_CONFIG
    return dict(_flatten(tomllib.loads(file.read_text()))) if file.is_file() else None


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


@cache
def _read_project_config(file: Path) -> Mapping[str, Any]:
    for folder in file.parents:
        if (project := folder / "pyproject.toml").is_file():
            app = tomllib.loads(project.read_text()).get("tool", {}).get("flwr", {}).get("app", {})
            return dict(_flatten(app.get("config", {})))
    return {}


def _flatten(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Join the keys of nested tables with dots, as Flower does."""
    for key, value in table.items():
        if isinstance(value, Mapping):
            yield from _flatten(value, f"{prefix}{key}.")
        else:
            yield prefix + key, value
