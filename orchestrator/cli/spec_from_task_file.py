"""The default spec for `ripieno run task.py` and `ripieno run FLOWER_PROJECT`."""

from __future__ import annotations

import ast
import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from ripieno.orchestrator.cli.new_project import FILES
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.flower_section import build_project_spec, is_project_folder

DATA_MEMBERS = frozenset(("data", "data_module"))
"""Members that identify a task class. `data_module` is the one of a Lightning task."""


class TaskNotUnique(BadInput):
    """The file defines no task, or several. `found` holds their names."""

    def __init__(self, file: str, found: tuple[str, ...]) -> None:
        super().__init__(file, found)
        self.file, self.found = file, found

    def __str__(self) -> str:
        if self.found:
            return f"{self.file} defines {len(self.found)} tasks. Choose one: ripieno run {self.file}:{self.found[-1]}"
        return f"{self.file} defines no task: no class has a `data` method. `ripieno new NAME` creates an example."


class DefaultSpec(NamedTuple):
    """An unvalidated spec and the folder to import its task from."""

    spec: dict[str, Any]
    folder: Path


def build_default_spec(path: Path) -> DefaultSpec | None:
    """Return the default spec for FILE.py, FILE.py:Class or a Flower project, or else None.

    The file is parsed, not imported, so that workers can start while its imports load. Raises TaskNotUnique.
    """
    if is_project_folder(path):
        return DefaultSpec(build_project_spec(path), path.resolve())
    name, _, task = path.name.partition(":")
    file = path.with_name(name)
    if file.suffix != ".py" or not file.is_file():
        return None
    found = (task,) if task else tuple(_find_tasks(file))
    if len(found) != 1:
        raise TaskNotUnique(str(file), found)
    folder, module = _locate_module(file.resolve())
    spec = yaml.safe_load((FILES / "train.yaml").read_text(encoding="utf-8"))
    if any(getattr(node, "name", "") == found[0] and _is_lightning_task(node) for node in _parse(file)):
        del spec["train"]["optimizer"], spec["train"]["batch_size"]  # the module and its loader have their own
    return DefaultSpec({**spec, "task": f"{module}:{found[0]}"}, folder)


def format_spec(spec: Spec) -> str:
    """Format a spec as YAML, omitting unset keys."""
    explicit = json.loads(spec.model_dump_json(exclude_unset=True), parse_float=_parse_number)
    return yaml.safe_dump(explicit, sort_keys=False, default_flow_style=None, width=120)


def _parse_number(text: str) -> float:
    """Parse a float, returning an int if it is integral."""
    number = float(text)
    return int(number) if number.is_integer() else number


def _parse(file: Path) -> Sequence[ast.stmt]:
    try:
        return ast.parse(file.read_bytes()).body
    except (SyntaxError, ValueError) as error:
        raise BadInput(f"{file} is not valid Python: {error}") from None


def _is_lightning_task(node: ast.stmt) -> bool:
    return isinstance(node, ast.ClassDef) and not {"module", "data_module"}.isdisjoint(_list_members(node.body))


def _find_tasks(file: Path) -> Iterator[str]:
    """Yield the names of subclasses that define a `DATA_MEMBERS` member, and of `Task.from_functions` results."""
    for node in _parse(file):
        match node:
            case ast.ClassDef(name=name, bases=[_, *_], body=members) if DATA_MEMBERS & set(_list_members(members)):
                yield name
            case ast.Assign(targets=[ast.Name(id=name)], value=ast.Call(func=ast.Attribute(attr="from_functions"))):
                yield name


def _list_members(body: Sequence[ast.stmt]) -> Iterator[str]:
    """Yield the method and attribute names in a class body."""
    for node in body:
        match node:
            case ast.FunctionDef(name=name) | ast.Assign(targets=[ast.Name(id=name)]):
                yield name
            case ast.Assign(targets=[ast.Tuple(elts=names)]):
                yield from map(ast.unparse, names)


def _locate_module(file: Path) -> tuple[Path, str]:
    """Return the import root of a file and its dotted module name."""
    folder, names = file.parent, [file.stem]
    while (folder / "__init__.py").exists():
        names.insert(0, folder.name)
        folder = folder.parent
    return folder, ".".join(names)
