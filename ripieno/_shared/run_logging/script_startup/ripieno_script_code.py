"""Makes a command's Python processes execute the run's copy of their source files, under the original paths."""

# ruff: noqa: PTH123 (every Python process of a command starts here)

from __future__ import annotations

import os
import sys
from contextlib import suppress
from importlib import import_module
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
    _importer.follow_scripts()
    import_module("ripieno_audit_hook").add_file_listener(_mark_rewritten)


def _mark_rewritten(event: str, arguments: tuple[Any, ...]) -> None:
    """Let a command import the source files that it generates."""
    if event == "os.rename" or (event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)):
        with suppress(TypeError, ValueError, OSError, KeyError):
            file = os.fsdecode(arguments[event == "os.rename"])
            if _importer.read_copied(file) is not None:
                open(_importer.locate_mark(file), "a").close()
