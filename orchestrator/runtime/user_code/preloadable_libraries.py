"""The slow libraries of a task, which the fork server imports once for the dry run, the workers and the MLflow writer.

They are then imported before the user's code. That changes nothing only if this code cannot configure them first, as
by setting HF_HOME. Its source must show that; wherever it does not, each process imports them for itself.
"""

from __future__ import annotations

import ast
import os
import pkgutil
import re
import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from importlib.machinery import PathFinder
from pathlib import Path

from ripieno._shared.code_importer import get_active_files, read_source
from ripieno.orchestrator.runtime.user_code.import_path import is_user_path, list_user_folders

TRANSFORMERS = ("transformers.modeling_utils", "transformers.models.auto.tokenization_auto")
PRELOADED = {
    "transformers": TRANSFORMERS,
    "ripieno.huggingface": (*TRANSFORMERS, "transformers.models.auto.modeling_auto"),
    "peft": (*TRANSFORMERS, "peft"),
}
"""The modules to preload, by the module that a task imports. Together they take 3 s."""

HARMLESS = frozenset(
    (
        *("ripieno", "torch", "torchvision", "torchaudio", "torchmetrics", "timm", "einops", "optuna", "ray"),
        *("transformers", "peft", "trl", "accelerate", "datasets", "tokenizers", "safetensors", "huggingface_hub"),
        *("numpy", "scipy", "sklearn", "pandas", "pyarrow", "PIL", "matplotlib", "tqdm", "yaml", "psutil"),
        *sys.stdlib_module_names,
    )
)
"""Packages whose import does not configure the preloaded ones."""

CONFIGURING_NAMES = frozenset(
    {"environ", "environb", "putenv", "unsetenv", "import_module", "__import__", "runpy", "mock", "meta_path", "exec"}
)
MAX_FILES = 200


class _Unknown(Exception):
    """The source does not show what the code does before it imports a library."""


def list_preloadable(task: str) -> list[str]:
    """Return the library modules that may be imported before the task `module:Class`. Executes none of its code."""
    try:
        module_name, _, class_name = task.partition(":")
        needed = _follow_imports(module_name, partial(_select_needed, {class_name}))
        modules = [module for name, modules in PRELOADED.items() if name in needed for module in modules]
        if not modules or _has_shadowing_module() or not all(_is_installed(m.partition(".")[0]) for m in modules):
            return []
        _follow_imports(module_name, lambda tree: [tree])  # all code that may run must be harmless
    except _Unknown, OSError, SyntaxError, ValueError, RecursionError:
        return []
    return [*dict.fromkeys(modules)]


def _select_needed(names: set[str], tree: ast.Module) -> list[ast.AST]:
    """Return a module's unconditional imports and its definitions in `names`, and add the names that those use."""
    others = {node.name: node for node in tree.body if isinstance(node, ast.ClassDef | ast.FunctionDef)}
    needed: list[ast.AST] = [node for node in tree.body if isinstance(node, ast.Import | ast.ImportFrom)]
    while reached := [others.pop(name) for name in names & others.keys()]:
        needed += reached
        for node in (node for definition in reached for node in ast.walk(definition)):
            if isinstance(node, ast.Name | ast.Attribute):
                names.add(node.id if isinstance(node, ast.Name) else node.attr)
    return needed


def _follow_imports(first: str, select: Callable[[ast.Module], list[ast.AST]]) -> set[str]:
    """Return the modules that the selected parts of a user's module import, also through others. Raises _Unknown."""
    folders = list_user_folders()
    waiting, imported = [first], set[str]()
    count = 0
    while waiting:
        if not (name := waiting.pop()) or name in imported:
            continue
        imported.add(name)
        waiting.append(name.rpartition(".")[0])
        if name.partition(".")[0] in HARMLESS:
            continue
        if file := _find_file(name, folders):
            if (count := count + 1) > MAX_FILES:
                raise _Unknown
            with warnings.catch_warnings(action="ignore"):
                parts = select(ast.parse(read_source(file)))
            package = name if file.stem == "__init__" else name.rpartition(".")[0]
            waiting += (found for part in parts for found in _iter_imports(part, package))
        elif "." not in name and (_is_installed(name) or not any(Path(f, name).is_dir() for f in folders)):
            raise _Unknown
    return imported


def _find_file(name: str, folders: Sequence[str]) -> Path | None:
    copy = get_active_files()
    stems = (Path(folder, *name.split(".")) for folder in folders)
    files = (file for stem in stems for file in (stem / "__init__.py", stem.with_suffix(".py")))
    return next((file for file in files if file.is_file() or (copy and copy.read(str(file)) is not None)), None)


def _iter_imports(code: ast.AST, package: str) -> Iterator[str]:
    """Yield what code imports, with the names that may be submodules. Raises _Unknown."""
    only_read = set[ast.AST]()
    imported = {node.asname or node.name.partition(".")[0] for node in ast.walk(code) if isinstance(node, ast.alias)}
    for node in ast.walk(code):  # a parent comes before its children
        match node:
            case ast.Subscript(value=value, ctx=ast.Load()) | ast.Attribute(value=value, attr="get"):
                only_read.add(value)
            case ast.Compare(comparators=values):
                only_read.update(values)
            case ast.Attribute(value=ast.Name(id="sys"), attr="path" | "modules") if node not in only_read:
                raise _Unknown
            case ast.Attribute(attr=name) | ast.Name(id=name) if name in CONFIGURING_NAMES and node not in only_read:
                raise _Unknown
            case ast.Attribute(ctx=ast.Store()) | ast.Call(func=ast.Name(id="setattr")):  # a patch of a library
                target = ast.unparse(node).removeprefix("setattr(")
                if re.split(r"\W", target)[0] in imported and not target.startswith("torch.backends."):
                    raise _Unknown
            case ast.Import(names=aliases) | ast.ImportFrom(names=aliases):
                parent = _name_parent(node, package) if isinstance(node, ast.ImportFrom) else ""
                for name in (f"{parent}.{alias.name}".lstrip(".") for alias in aliases):
                    if CONFIGURING_NAMES.intersection(name.split(".")) or name in ("sys.path", "sys.modules"):
                        raise _Unknown
                    yield name


def _name_parent(node: ast.ImportFrom, package: str) -> str:
    above = package.rsplit(".", node.level - 1)[0] if node.level else ""
    return ".".join(filter(None, (above, node.module)))


def _is_installed(package: str) -> bool:
    return PathFinder.find_spec(package, [folder for folder in sys.path if not is_user_path(folder)]) is not None


def _has_shadowing_module() -> bool:
    """Return whether a library could import one of the user's modules, such as `datasets.py`, in place of another."""
    names = {module.name for module in pkgutil.iter_modules(filter(os.path.isdir, list_user_folders()))}
    return any(name in HARMLESS - sys.stdlib_module_names or _is_installed(name) for name in names - {"ripieno"})
