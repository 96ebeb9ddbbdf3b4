"""Hashes of the code behind a result, to invalidate cached results when it changes."""

from __future__ import annotations

import ast
from collections.abc import Iterator, Mapping
from functools import cache
from hashlib import sha256
from itertools import chain
from pathlib import Path

ROOT = Path(__file__).parent.parent


@cache
def hash_module_code(module: str) -> str:
    """Return the SHA-256 of a module's `collect_sources`. Cost: 0.2 s, then cached."""
    digest = sha256()
    for name, source in sorted(collect_sources(module).items()):
        digest.update(name.encode() + b"\0" + source)
    return digest.hexdigest()


def collect_sources(module: str) -> Mapping[str, bytes]:
    """Return the source of a module and of all its transitive imports in this repository, without importing them.

    A package is included only if something is imported from its `__init__`.
    """
    found: dict[str, bytes] = {}
    pending = [module]
    while pending:
        name = pending.pop()
        file = _find_file(name)
        if name in found or file is None:
            continue
        found[name] = file.read_bytes()
        pending.extend(_iter_imports(ast.parse(found[name])))
    return found


def _find_file(name: str) -> Path | None:
    """Return a module's file; None for other libraries, and for imported names that are not modules."""
    path = ROOT / name.replace(".", "/")
    files = (path.with_suffix(".py"), path / "__init__.py")
    return next((file for file in files if file.is_file()), None)


def _iter_imports(tree: ast.Module) -> Iterator[str]:
    imported = (statement for statement in tree.body if not _is_main_block(statement))
    for node in chain.from_iterable(map(ast.walk, imported)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            names = (f"{node.module}.{alias.name}" for alias in node.names)
            yield from (name if _find_file(name) else node.module for name in names)


def _is_main_block(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.If) and ast.unparse(statement.test) == "__name__ == '__main__'"
