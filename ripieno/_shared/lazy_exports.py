"""Lazy exports for the public modules.

Each has a table `_EXPORTS` from a public name to the module that provides it. Type checkers and the API pages cannot
evaluate a table, so they read the same names from imports under `if TYPE_CHECKING:` and from a literal `__all__`.
They must not see a module's `__getattr__`, which would make them accept any misspelled name.
"""

from __future__ import annotations

from collections.abc import Mapping
from importlib import import_module
from typing import Any


def import_export(module: str, exports: Mapping[str, str], name: str) -> Any:
    """Import an attribute of a public module from the module that its table `exports` gives. Raises AttributeError."""
    if name not in exports:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    return getattr(import_module(exports[name]), name)
