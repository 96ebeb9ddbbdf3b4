"""Taint tracking from a collective's result to `backward`, which tells a logged value from one that enters the loss.

Tensors are followed by their storage. Python numbers cannot be followed. Once the script has read a result as a number,
each number that it passes to PyTorch therefore counts as tainted, except its literals and the loop's known factors.
"""

from __future__ import annotations

import dis
import re
import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from traceback import walk_stack
from types import CodeType
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction
from torch.overrides import TorchFunctionMode, _pop_mode, _push_mode
from torch.utils._pytree import tree_leaves

from ripieno.orchestrator.scripts.script_lines import LIBRARIES

READS = {"item", "tolist", "numpy", "__array__", "__float__", "__int__", "__index__"}
BACKWARDS = {"backward", "grad"}
ARITHMETIC = re.compile("add|sub|mul|div|pow|clamp|tensor|full|fill|where")
"""The operations whose integers are values. Those of other operations are sizes or indices."""

SCALINGS = {"mul", "div", "add", "mean", "sum", "backward"}
"""The operations that pass a gradient to their first argument, whatever value it has."""

DISPATCHERS = (__name__, "torch._tensor", "torch.overrides", "torch.utils._device")


class ResultTracker(TorchFunctionMode):
    """The tainted tensors of one pass.

    Args:
        factors: Numbers that depend on no collective.
        refuse: Called before a backward pass from a tainted tensor.
    """

    def __init__(self, factors: Collection[float], refuse: Callable[[], None]) -> None:
        super().__init__()
        self._factors = {0, 1, *factors}
        self._refuse = refuse
        self._storages: set[int] = set()
        self._tainted: dict[int, Tensor] = {}  # by ID; it keeps their addresses from being used again
        self._computed: set[int] = set()  # the IDs of those that an operation has returned
        self._is_read = False
        self._read_numbers: set[float] = set()

    @contextmanager
    def watch(self) -> Iterator[None]:
        """See each operation of this thread. Compiled code would hide its operations, so it runs eagerly."""
        with torch.compiler.set_stance("force_eager"):
            _push_mode(self)
            try:
                yield
            finally:
                above = list(iter(_pop_mode, self))  # the modes through which the collective was dispatched
                for mode in reversed(above):
                    _push_mode(mode)

    def add_results(self, tensors: Sequence[Tensor]) -> None:
        """Taint the tensors that a collective writes. Without any, its result is a Python object."""
        self._is_read |= not tensors
        for tensor in tensors:
            self._taint(tensor)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = getattr(func, "__name__", "")
        inputs = tree_leaves((args, kwargs))
        if name.strip("_") in SCALINGS and self._is_local_loss(inputs[0]):
            inputs = inputs[1:]
        is_tainted = any(map(self._is_tainted, inputs)) or self._has_tainted_number(name, inputs)
        if name in BACKWARDS:
            if is_tainted:
                self._refuse()
            with torch.compiler.set_stance("default"):  # activation checkpoints repeat a compiled forward pass
                return func(*args, **kwargs)
        result = func(*args, **kwargs)
        if is_tainted:
            self._is_read |= name in READS
            for output in tree_leaves(args[0] if name == "__setitem__" else result):
                if isinstance(output, Tensor):
                    self._taint(output)
                    self._computed.add(id(output))
                elif name in READS and isinstance(output, int | float):
                    self._read_numbers.add(output)
        return result

    def _taint(self, tensor: Tensor) -> None:
        self._tainted[id(tensor)] = tensor
        self._storages.update(_list_storages(tensor))

    def _is_tainted(self, value: object) -> bool:
        if not isinstance(value, Tensor):
            return False
        return id(value) in self._tainted or not self._storages.isdisjoint(_list_storages(value))

    def _is_local_loss(self, value: object) -> bool:
        """Return True for a loss whose graph is this rank's own, even if `all_reduce(loss.detach())` overwrote it."""
        if not isinstance(value, Tensor) or value.numel() != 1 or id(value) in self._computed:
            return False
        return value.grad_fn is not None and not isinstance(value.grad_fn, BackwardCFunction)

    def _has_tainted_number(self, name: str, inputs: Sequence[object]) -> bool:
        if not self._is_read:
            return False
        kinds = (float, np.number, int) if ARITHMETIC.search(name) else (float, np.floating)
        numbers = {value for value in inputs if isinstance(value, kinds)} - self._factors
        frames = (frame for frame, _ in walk_stack(sys._getframe()))
        caller = next(frame for frame in frames if frame.f_globals.get("__name__") not in DISPATCHERS)
        if caller.f_globals.get("__name__", "").partition(".")[0] in LIBRARIES:  # their other numbers are settings
            return not numbers.isdisjoint(self._read_numbers)
        has_array = any(isinstance(value, np.ndarray) for value in inputs)
        return has_array or not numbers.issubset(_list_literals(caller.f_code))


def is_in_compiled_code() -> bool:
    """Return whether a function of `torch.compile` is running. Its remaining operations cannot be tracked."""
    return any(frame.f_code.co_name == "compile_wrapper" for frame, _ in walk_stack(sys._getframe()))


def _list_storages(tensor: Tensor) -> Iterator[int]:
    """Yield the addresses of a tensor's memory. A wrapper, such as a DTensor, has those of its parts."""
    if flatten := getattr(tensor, "__tensor_flatten__", None):
        for name in flatten()[0]:
            if isinstance(part := getattr(tensor, name), Tensor):
                yield from _list_storages(part)
    elif torch._C._has_storage(tensor) and tensor.numel():
        yield tensor.untyped_storage().data_ptr()


@cache
def _list_literals(code: CodeType) -> frozenset[object]:
    """Return a function's literal numbers. Small integers are in its instructions, and not among its constants."""
    small = (item.argval for item in dis.get_instructions(code) if item.opname == "LOAD_SMALL_INT")
    return frozenset([*small, *(value for value in code.co_consts if isinstance(value, int | float))])
