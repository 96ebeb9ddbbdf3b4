"""A call that follows the import of a module. Importing MLflow takes seconds, so only user code does it."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType


def call_after_import(name: str, callback: Callable[[], object]) -> Callable[[], None]:
    """Call `callback` now if the module is imported, or else at the end of its import. Return a function to cancel."""
    finder = _Finder(name, callback)
    if name in sys.modules:
        callback()
    else:
        sys.meta_path.insert(0, finder)
    return finder.cancel


class _Finder:
    """An import finder that lets the later finders find one module, and extends its loader."""

    def __init__(self, name: str, callback: Callable[[], object]) -> None:
        self._name = name
        self._callback = callback

    def cancel(self) -> None:
        self._callback = lambda: None  # a loader may have been extended already
        if self in sys.meta_path:
            sys.meta_path.remove(self)

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name != self._name:
            return None
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        specs = (finder.find_spec(name, path, target) for finder in later if hasattr(finder, "find_spec"))
        spec = next(filter(None, specs), None)
        if spec is None or spec.loader is None:
            return spec
        execute = spec.loader.exec_module

        def execute_and_call(module: ModuleType) -> None:
            execute(module)
            if module.__name__ == name:  # a zip file has one loader for all its modules
                self._callback()

        spec.loader.exec_module = execute_and_call  # type: ignore[method-assign]
        return spec
