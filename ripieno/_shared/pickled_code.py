"""Stored pickles with the functions of a script. Their bytecode would crash any other minor version of Python."""

from __future__ import annotations

import io
import pickle
import pickletools
import re
import types
from typing import Any

PROBLEM = (
    "was pickled by another version of Python, which is needed to execute it. Run the script that defines it again, or "
    "use the run's earlier environment"
)

_EARLIER_STARTS = frozenset((35, 62, 71, 75, 94, 135, 144, 149, 151))
"""The first bytes of the functions of Python 3.11 to 3.13, which earlier releases ran on. None of 3.14 has one."""

_BYTECODE, _NAME, _FREE_VARIABLES = 6, 11, 16  # among the arguments of `CodeType`
_NUMBER = re.compile(r"BININT[12]?")


class Unpickler(pickle.Unpickler):
    """Loads a function of another Python as one that raises RuntimeError, so that the data around it can be read."""

    def find_class(self, module: str, name: str) -> Any:
        if module.endswith("cloudpickle") and name == "_builtin_type":
            return lambda kind: _make_code if kind == "CodeType" else getattr(types, kind)
        return super().find_class(module, name)


def load_pickle(data: bytes) -> Any:
    """Like `pickle.loads`, with `Unpickler`."""
    return Unpickler(io.BytesIO(data)).load()


def has_foreign_code(data: bytes) -> bool:
    """Return whether a pickle has a function of another Python. Nothing is imported or executed."""
    numbers = None  # since the latest start of a tuple
    for operation, value, _ in pickletools.genops(data) if b"CodeType" in data else ():
        if numbers == _BYTECODE and type(value) is bytes and value:
            return value[0] in _EARLIER_STARTS
        if operation.name == "MARK":
            numbers = 0
        elif operation.name != "FRAME":
            numbers = numbers + 1 if numbers is not None and _NUMBER.fullmatch(operation.name) else None
    return False


def _make_code(*arguments: Any) -> types.CodeType:
    if arguments[_BYTECODE][0] not in _EARLIER_STARTS:
        return types.CodeType(*arguments)
    message = f"the function {arguments[_NAME]} {PROBLEM}"
    defined: dict[str, types.FunctionType] = {}
    exec(f"def unusable(*_, **__): raise RuntimeError({message!r})", defined)  # it can have no closure of its own
    return defined["unusable"].__code__.replace(co_freevars=arguments[_FREE_VARIABLES])
