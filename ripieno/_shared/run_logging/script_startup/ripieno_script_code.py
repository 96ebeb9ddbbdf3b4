"""Makes a command's Python processes execute the run's copy of their source files, under the original paths."""

# ruff: noqa: PTH100, PTH120, PTH123 (every Python process of a command starts here)

from __future__ import annotations

import os
import sys
from contextlib import suppress
from importlib import import_module
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import CodeType
from typing import Any

_importer: Any = import_module("ripieno_code_importer") if __name__ == "ripieno_script_code" else None


def install(copy: str) -> None:
    """Take modules and scripts from the folder `copy`. Exit if it cannot be read."""
    sys.path.append(copy)
    try:
        _importer.follow_import_path()
    except OSError as error:
        print(f"the run's copy of its code cannot be read: {error}", file=sys.stderr)
        os._exit(1)  # Python would go on after an exception, with the project's present files
    sys.path_hooks.insert(0, _Script)
    import_module("ripieno_audit_hook").add_file_listener(_mark_rewritten)


def _read_copy(file: str) -> bytes | None:
    files = _importer.get_active_files()
    source: bytes | None = files.read(file) if files is not None and file.endswith(".py") else None
    return source


def _mark_rewritten(event: str, arguments: tuple[Any, ...]) -> None:
    """Let a command import the source files that it generates."""
    if event == "os.rename" or (event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)):
        with suppress(TypeError, ValueError, OSError, KeyError):
            file = os.fsdecode(arguments[event == "os.rename"])
            if _read_copy(file) is not None:
                open(_importer.locate_mark(file), "a").close()


class _Script(SourceFileLoader):
    """The finder and loader of a script that differs from its copy. Raises ImportError for any other path.

    Python and `runpy.run_path` ask the path hooks whether a script is a package, and then run its `__main__`.
    """

    def __init__(self, path: str) -> None:
        super().__init__("__main__", path)
        if (source := _read_copy(path)) is None:
            raise ImportError(path)
        with suppress(SyntaxError, ValueError):  # Python reports a wrong encoding itself
            _importer.cache_lines(path, source)
        with suppress(OSError), open(path, "rb") as file:
            if file.read() == source:
                raise ImportError(path)
        self._source = source

    def find_spec(self, name: str, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self, origin=self.path) if name == self.name else None

    def get_code(self, fullname: str) -> CodeType:
        return compile("exec(__loader__.prepare(globals()))", "<frozen ripieno>", "exec", dont_inherit=True)

    def prepare(self, variables: dict[str, Any]) -> CodeType:
        """Undo what sets a package's `__main__` apart from a script, and return the script's code."""
        variables.update(__spec__=None, __package__=None, __cached__=None, __file__=self.path)
        index = sys.path.index(self.path)
        folder = os.path.dirname(os.path.realpath(self.path))
        is_program = variables["__name__"] == "__main__" and os.path.abspath(self.path) == _program
        sys.path[index : index + 1] = [folder] if is_program else []
        return compile(self._source, self.path, "exec", dont_inherit=True)


_program = os.path.abspath(getattr(sys, "argv", [""])[0])
