"""A Flower project's pyproject.toml. Reading it imports neither Flower, torch nor the project."""

from __future__ import annotations

import tomllib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from ripieno.trainers.errors import FlowerAppInvalid, suggest_name

PROJECT_FILE = "pyproject.toml"


@dataclass(frozen=True, slots=True)
class FlowerProject:
    """A project's folder, and the values of its pyproject.toml by their dotted keys."""

    folder: Path
    values: Mapping[str, Any]

    def get_app(self, component: str) -> str:
        """Return `module:name` of the "serverapp" or "clientapp", or ""."""
        return str(self.values.get(f"tool.flwr.app.components.{component}", ""))

    @property
    def federation(self) -> dict[str, Any]:
        """The options of the default federation."""
        return self._get_table(f"tool.flwr.federations.{self.values.get('tool.flwr.federations.default')}.options.")

    def require_apps(self) -> None:
        """Raise FlowerAppInvalid unless the project names both of its apps."""
        for component in ("serverapp", "clientapp"):
            if ":" in self.get_app(component):
                continue
            problem = f'has no {component} = "module:name" under [tool.flwr.app.components]'
            if any(key.endswith(f"components.{component}") for key in self.values) and not self.get_app(component):
                problem += ", but in a table of an older Flower. Rename that table"
            else:
                problem += (
                    ". Add it. An older script with start_simulation can run as a command: ripieno run -- python FILE"
                )
            raise FlowerAppInvalid(str(self.folder / PROJECT_FILE), problem)

    def build_run_config(self, overrides: Mapping[str, Any]) -> dict[str, Any]:
        """Return [tool.flwr.app.config] with overrides.

        Raises:
            FlowerAppInvalid: That table exists and lacks one of the overridden keys, which `flwr run` also rejects.
        """
        defaults = self._get_table("tool.flwr.app.config.")
        changed = dict(flatten_table(overrides))
        if defaults and (unknown := sorted(changed.keys() - defaults.keys())):
            problem = f"has the key {unknown[0]!r}, which is not in [tool.flwr.app.config] of the app's pyproject.toml"
            raise FlowerAppInvalid("run_config", problem + suggest_name(unknown[0], [*defaults]))
        return {**defaults, **changed}

    def _get_table(self, prefix: str) -> dict[str, Any]:
        return {key.removeprefix(prefix): value for key, value in self.values.items() if key.startswith(prefix)}


def read_project(folder: Path) -> FlowerProject:
    """Read the project in a folder. Raises FlowerAppInvalid."""
    file = folder / PROJECT_FILE
    try:
        return FlowerProject(folder, dict(flatten_table(tomllib.loads(file.read_text(encoding="utf-8")))))
    except (OSError, ValueError) as error:
        raise FlowerAppInvalid(str(file), f"cannot be read: {getattr(error, 'strerror', error)}") from None


def find_project_above(file: Path) -> FlowerProject:
    """Read the project that a file belongs to; it is empty if there is none. Raises FlowerAppInvalid."""
    folder = next((folder for folder in file.parents if (folder / PROJECT_FILE).is_file()), None)
    return FlowerProject(file.parent, {}) if folder is None else read_project(folder)


def find_server_of_task(task: str) -> str:
    """Return the ServerApp of the project that has a spec's task, or ""."""
    with suppress(ImportError, ValueError):
        if found := find_spec(task.partition(":")[0].partition(".")[0]):
            place = found.origin or next(iter(found.submodule_search_locations or ()), "")
            return find_project_above(Path(place).resolve()).get_app("serverapp")
    return ""


def flatten_table(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Join the keys of nested tables with dots, as Flower does."""
    for key, value in table.items():
        if isinstance(value, Mapping):
            yield from flatten_table(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value
