"""The former names of modules. Each imports the present module itself, never a second copy.

`moved_modules.py` lists those below `ripieno`, which stored pickles and the processes of earlier releases use.

Release 0.1.0 also documented the top-level names `orchestrator` and `trainers`. They apply only where the user has no
module of that name. The wheel's `ripieno.pth` imports this module when no other finder has found one of them.

That hook has to be in every Python process, because `from trainers import Task` or `python -m orchestrator` can run
before anything has imported Ripieno. Installed packages of these names would need no hook. But Python prefers them to a
user's `trainers/` folder without `__init__.py`, and they would overwrite other distributions' files.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType

ALIASES = ("orchestrator", "trainers")


class AliasFinder:
    """Import finder that resolves a former name, such as `trainers.data` or `ripieno.orchestrator.core`."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None = None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return a spec that imports the present module, or None if the name is no alias."""
        top, dot, _ = name.partition(".")
        if top in ALIASES:
            is_alias = getattr(sys.modules.get(top), "__name__", "") == f"ripieno.{top}" if dot else not _is_taken(top)
            return _make_spec(name, f"ripieno.{name}") if is_alias else None
        if top != "ripieno" or name.startswith("ripieno._"):
            return None
        if present := _find_present_name(name):
            return _make_spec(name, present)
        if _find_present_name(name.rpartition(".")[0]) and PathFinder.find_spec(name, path):
            # The path is that of the present package, so Python would load one of its newer modules a second time.
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
        return None


class _AliasLoader(SourceFileLoader):
    """Loader that substitutes the present module. The base class lets `python -m` read the source."""

    present: str

    def exec_module(self, module: ModuleType) -> None:
        present = import_module(self.present)
        vars(module)["__getattr__"] = partial(getattr, present)  # a thread that waits for this import gets `module`
        if hasattr(present, "__path__") and _find_present_name(module.__name__):
            vars(present).setdefault("__getattr__", partial(_import_former_member, self.present))
        sys.modules[module.__name__] = present


def _make_spec(name: str, present: str) -> ModuleSpec | None:
    if (real := find_spec(present)) is None or real.origin is None:
        return None
    loader = _AliasLoader(name, real.origin)
    loader.present = present
    spec = ModuleSpec(name, loader, origin=real.origin)
    spec.submodule_search_locations = real.submodule_search_locations
    return spec


def _find_present_name(name: str) -> str | None:
    from ripieno._shared.moved_modules import MOVED  # `import ripieno` alone does not need the table

    return MOVED.get(name)


def _import_former_member(package: str, name: str) -> ModuleType:
    """Serve `from FORMER_PACKAGE import MODULE` for a module that has moved to another package than its siblings."""
    from ripieno._shared.moved_modules import MOVED

    members = (MOVED.get(f"{former}.{name}") for former, moved_to in MOVED.items() if moved_to == package)
    if (present := next(filter(None, members), None)) is None:
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    return import_module(present)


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
