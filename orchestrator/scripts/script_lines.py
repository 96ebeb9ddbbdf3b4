"""The frames of the user's script on the stack: the line that called Ripieno, and the script's variables."""

from __future__ import annotations

import sys
import sysconfig
import traceback
from collections.abc import Iterator
from functools import cache
from inspect import CO_GENERATOR
from itertools import takewhile
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

LIBRARIES = {
    *("ripieno", "torch", "accelerate", "transformers", "lightning", "pytorch_lightning", "deepspeed", "ray"),
    *("tqdm", "contextlib"),
}
INTERMEDIARIES = {"ripieno", "torch", "tqdm", "typing_extensions", "lightning_utilities", *sys.stdlib_module_names}
"""Packages that only pass a call on."""


class Scope(NamedTuple):
    """A function or a module that is running. A module's `variables` are its `module_variables`."""

    module: str
    function: str
    file: str
    first_line: int
    line: int
    variables: dict[str, Any]
    module_variables: dict[str, Any]
    is_generator: bool


def list_scopes() -> list[Scope]:
    """Return those of this thread's script, outermost first, without the standard library's."""
    frames = (frame for frame in list_script_frames() if _get_package(frame) not in sys.stdlib_module_names)
    return list(map(_read_scope, frames))[::-1]


def read_generator_scope(generator: Any) -> Scope | None:
    """Return None if the generator has ended."""
    return None if generator.gi_frame is None else _read_scope(generator.gi_frame)


def _read_scope(frame: FrameType) -> Scope:
    code = frame.f_code
    is_module = frame.f_locals is frame.f_globals
    return Scope(
        module=str(frame.f_globals.get("__name__")),
        function=code.co_qualname,
        file=code.co_filename,
        first_line=code.co_firstlineno,
        line=frame.f_lineno,
        variables=frame.f_globals if is_module else read_locals(frame),
        module_variables=frame.f_globals,
        is_generator=bool(code.co_flags & CO_GENERATOR),
    )


def list_script_frames() -> Iterator[FrameType]:
    """Yield this thread's frames outside Ripieno and the training libraries, innermost first."""
    return (frame for frame in _list_frames() if _get_package(frame) not in LIBRARIES)


def find_line() -> str:
    """Return the innermost line that the user can edit, as in "train.py:31". Anything installed is a library."""
    frame = next((frame for frame in _list_frames() if not _is_library(frame)), None)
    return "the script" if frame is None else f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}"


def find_library() -> str:
    """Return the library that makes the current call, or "" if the script calls PyTorch or Ripieno itself.

    One that builds on the training libraries, as TRL does, is named instead of them.
    """
    callers = list_libraries()
    return next((package for package in callers if package not in LIBRARIES), callers[-1] if callers else "")


def list_libraries() -> list[str]:
    """Return the libraries through which the script makes the current call, innermost first."""
    packages = map(_get_package, takewhile(_is_library, _list_frames()))
    return [package for package in packages if package not in INTERMEDIARIES]


def describe_caller() -> str:
    """Return the subject for a message, as in "train.py:31" or "trl (called from train.py:31)"."""
    library = find_library()
    return f"{library} (called from {find_line()})" if library else find_line()


def _list_frames() -> Iterator[FrameType]:
    return (frame for frame, _ in traceback.walk_stack(sys._getframe(1).f_back))


def _get_package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__package__") or frame.f_globals.get("__name__", "")).partition(".")[0]


def _is_library(frame: FrameType) -> bool:
    return _get_package(frame) in LIBRARIES or is_installed(frame.f_code.co_filename)


@cache
def is_installed(file: str) -> bool:
    path = Path(file)
    is_standard = file.startswith("<frozen") or path.is_relative_to(sysconfig.get_path("stdlib"))
    return is_standard or not {"site-packages", "dist-packages"}.isdisjoint(path.parts)


def read_locals(frame: FrameType) -> dict[str, Any]:
    """Return a copy of a frame's local variables."""
    return dict(frame.f_locals)
