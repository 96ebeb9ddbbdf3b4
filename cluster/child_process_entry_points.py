"""Entry points and import paths of child processes."""

import ctypes
import importlib
import multiprocessing
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from ripieno._shared.code_importer import follow_import_path, is_copy
from ripieno._shared.private_names import PrivateNameMissing, set_private


def make_python_command(module: str, *arguments: str) -> list[str]:
    """Return the command that runs a module without the working directory on sys.path."""
    return [sys.executable, "-P", "-m", module, *arguments]


def make_pythonpath_env() -> dict[str, str]:
    """Return the PYTHONPATH variable that gives a child process this process's `sys.path`."""
    return {"PYTHONPATH": os.pathsep.join(folder or str(Path.cwd()) for folder in sys.path)}


def call_entry(entry: str, argument: str, path: Sequence[str]) -> None:
    """Call `module:function` with `argument`, after prepending the parent's `path` to `sys.path`."""
    prepend_sys_path(path)
    follow_import_path()
    fork_by_default()
    module, _, function = entry.partition(":")
    getattr(importlib.import_module(module), function)(argument)


def fork_by_default() -> None:
    """Have `multiprocessing` fork, since a new interpreter lacks the run's copy of its code and its pickled classes.

    After `set_start_method`, the user's own call of that function would fail.
    """
    with suppress(PrivateNameMissing):
        set_private(multiprocessing, "context._default_context._default_context", multiprocessing.get_context("fork"))


def prepend_sys_path(path: Sequence[str]) -> None:
    """Prepend these folders to `sys.path`, and drop the code of any earlier run."""
    sys.path[:] = dict.fromkeys([*path, *(folder for folder in sys.path if not is_copy(folder))])


def reopen_standard_streams() -> None:
    """Make line-buffered text streams for descriptors 1 and 2, which now lead to a different kind of file."""
    encoding = sys.stdout.encoding if sys.stdout else None
    out, err = (os.fdopen(number, "w", 1, encoding, "backslashreplace", closefd=False) for number in (1, 2))
    vars(sys).update(stdout=out, __stdout__=out, stderr=err, __stderr__=err)


def pack_module_names() -> None:
    """Replace the keys of `sys.modules` by copies that lie side by side, before children are forked.

    A loop over the keys, as in cloudpickle, changes their reference counts, and would copy a page for every other one.
    """
    for name in [*sys.modules]:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(name))  # freeing it would leave a free block
        sys.modules[name.encode().decode()] = sys.modules.pop(name)
