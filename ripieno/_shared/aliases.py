"""The top-level import names that release 0.1.0 documented, `orchestrator` and `trainers`, as aliases of subpackages.

An alias applies only where the user has no module of that name. The wheel's `ripieno.pth` imports this module when
no other finder has found one of the names.

That hook has to be in every Python process, because `from trainers import Task` or `python -m orchestrator` can run
before anything has imported Ripieno. Installed packages of these names would need no hook. But Python prefers them to a
user's `trainers/` folder without `__init__.py`, and they would overwrite other distributions' files.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType

ALIASES = ("orchestrator", "trainers")


class AliasFinder:
    """Import finder that resolves `trainers.data` to the module `ripieno.trainers.data`, never to a second copy."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None = None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return a spec that imports the aliased module, or None if the name belongs to someone else."""
        top, dot, _ = name.partition(".")
        if top not in ALIASES:
            return None
        is_alias = getattr(sys.modules.get(top), "__name__", "") == f"ripieno.{top}" if dot else not _is_taken(top)
        if not is_alias or (real := find_spec(f"ripieno.{name}")) is None or real.origin is None:
            return None
        spec = ModuleSpec(name, _AliasLoader(name, real.origin), origin=real.origin)
        spec.submodule_search_locations = real.submodule_search_locations
        return spec


class _AliasLoader(SourceFileLoader):
    """Loader that substitutes the real module. The base class lets `python -m` read the source."""

    def exec_module(self, module: ModuleType) -> None:
        redirect(module.__name__)


def redirect(name: str) -> None:
    """Make the import of `name` that is in progress return `ripieno.<name>`."""
    sys.modules[name] = import_module(f"ripieno.{name}")


def is_ripieno_checkout(folder: Path) -> bool:
    """Return True if the folder holds the source of any version of Ripieno."""
    return any((folder / "orchestrator" / core).is_dir() for core in ("engine/core", "core"))


def _is_taken(name: str) -> bool:
    """Return True if the user or another library has Python code under this top-level name."""
    others = [finder for finder in sys.meta_path if getattr(finder, "__name__", "") != AliasFinder.__name__]
    specs = (finder.find_spec(name, None) for finder in others if hasattr(finder, "find_spec"))
    if (spec := next(filter(None, specs), None)) is None:
        return False
    if spec.submodule_search_locations is None:
        return True
    locations = map(Path, spec.submodule_search_locations)
    folders = (folder for folder in locations if not is_ripieno_checkout(folder.parent))
    has_init = spec.origin is not None  # which may be compiled
    return any(has_init or any(folder.rglob("*.py")) for folder in folders)
