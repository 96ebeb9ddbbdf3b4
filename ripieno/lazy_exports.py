"""Lazy exports for the public modules, which import their names under `if TYPE_CHECKING:` only."""

from __future__ import annotations

from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any


def import_export(namespace: dict[str, Any], name: str) -> Any:
    """Import a name in `__all__` of the module with these globals, as its `TYPE_CHECKING` block declares it."""
    if name not in namespace["__all__"]:
        raise AttributeError(f"module {namespace['__name__']!r} has no attribute {name!r}")
    return getattr(import_module(_read_imports(namespace["__file__"])[name]), name)


@cache
def _read_imports(file: str) -> dict[str, str]:
    """Return the module that each name is imported from."""
    import ast

    nodes = ast.walk(ast.parse(Path(file).read_bytes()))
    return {alias.name: node.module or "" for node in nodes if isinstance(node, ast.ImportFrom) for alias in node.names}
