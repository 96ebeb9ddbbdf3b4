"""The files that a failed run has looked for, and that its upload left out."""

from __future__ import annotations

import re
from pathlib import Path

from ripieno.orchestrator.engine.storage.user_code_archive import list_package_files

_MODULE = re.compile(r"No module named '([\w.]+)'|cannot import name '(\w+)' from '([\w.]+)'")
_FILE = re.compile(r"No such file or directory: '([^'\n]{1,1000})'|can't open file '([^'\n]{1,1000})'")


def find_left_out(error: str, folder: Path) -> list[str]:
    """Return the paths that an error names as missing, and that are in this folder but not in its package."""
    modules = [whole or f"{package}.{name}" for whole, name, package in _MODULE.findall(error)]
    names = [module.replace(".", "/") + suffix for module in modules for suffix in (".py", "")]
    for path in (Path(first or second) for first, second in _FILE.findall(error)):
        # An absolute path is the controller's, and ends with the path in the project.
        starts = range(1, len(path.parts)) if path.is_absolute() else [0]
        names += [str(Path(*path.parts[start:])) for start in starts]
    present = [name for name in dict.fromkeys(names) if ".." not in Path(name).parts and _exists(folder / name)]
    packed = list_package_files(folder) if present else ()
    return [name for name in present if not any(file == name or file.startswith(f"{name}/") for file in packed)]


def _exists(path: Path) -> bool:
    try:
        return path.exists()
    except OSError, ValueError:  # the error may quote any text
        return False
