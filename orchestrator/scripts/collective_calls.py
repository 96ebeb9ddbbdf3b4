"""A notice of each collective, just before it starts, so that one without a partner can be refused instead of hang.

PyTorch's process groups pass their collectives through the dispatcher, where `torch.library` adds a kernel in front of
the device's. Unlike a function mode, that sees barriers, backward passes and compiled code, and no other operation
runs through it. The process group of `BackupWorkers` gives notice itself.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, partial
from threading import get_ident
from traceback import walk_stack
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.utils._pytree import tree_leaves

from ripieno._shared.private_names import get_private

OPERATORS = {
    "all_gather": ("allgather_", "_allgather_base_", "allgather_coalesced_", "allgather_into_tensor_coalesced_"),
    "all_reduce": ("allreduce_", "allreduce_coalesced_"),
    "all_to_all": ("alltoall_", "alltoall_base_"),
    "barrier": ("barrier", "monitored_barrier_"),
    "broadcast": ("broadcast_",),
    "gather": ("gather_",),
    "recv": ("recv_", "recv_any_source_"),
    "reduce": ("reduce_",),
    "reduce_scatter": ("reduce_scatter_", "_reduce_scatter_base_", "reduce_scatter_tensor_coalesced_"),
    "scatter": ("scatter_",),
    "send": ("send",),
}
WRAPPER_MODULES = (
    "torch.distributed.fsdp",
    "torch.distributed.tensor",
    "torch.nn.parallel",
    "torch.autograd.graph",  # DDP's reducer has no Python frame of its own
    "deepspeed.runtime",
)
TRANSPARENT_PACKAGES = ("torch", "deepspeed", "typing_extensions", "_py_warnings", "contextlib")


class Collective(NamedTuple):
    """A collective that is about to start.

    Attributes:
        ranks: Its members. None if the model's wrapper calls it, and not the script.
        outputs: The tensor, or the nested lists of tensors, that it writes.
    """

    name: str
    ranks: Sequence[int] | None
    is_in_backward: bool
    outputs: object = None

    def list_outputs(self) -> list[torch.Tensor]:
        return [leaf for leaf in tree_leaves(self.outputs) if isinstance(leaf, torch.Tensor)]


_listeners: list[tuple[int, Callable[[Collective], None]]] = []  # each with its thread
_dispatching: set[int] = set()  # the threads that are inside a collective
_outputs = ContextVar[object]("outputs", default=None)


@contextmanager
def listen(listener: Callable[[Collective], None]) -> Iterator[None]:
    """Call a function before each collective of this thread or of a backward pass. Its errors reach the caller."""
    _register_kernels()
    entry = (get_ident(), listener)
    _listeners.append(entry)
    try:
        yield
    finally:
        _listeners.remove(entry)


@contextmanager
def declare_outputs(outputs: object) -> Iterator[None]:
    """Set `Collective.outputs` for the collectives that are announced in this block."""
    token = _outputs.set(outputs)
    try:
        yield
    finally:
        _outputs.reset(token)


def announce(name: str, ranks: Sequence[int] | None) -> None:
    """Tell the listeners of a collective."""
    for thread, listener in _listeners:
        is_in_backward = get_private(torch, "_C._current_graph_task_id")() >= 0
        if is_in_backward or thread == get_ident():
            listener(Collective(name, ranks, is_in_backward, _outputs.get()))


@cache
def _register_kernels() -> torch.library.Library:
    """The kernels stay for good, because another thread may be inside one at any time."""
    library = torch.library.Library("c10d", "IMPL")
    for name, operators in OPERATORS.items():
        for operator in operators:
            kernel = partial(_dispatch, name, get_private(torch, f"ops.c10d.{operator}.default"))
            library.impl(operator, kernel, "BackendSelect", with_keyset=True)
    return library


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _dispatch(name: str, operator: Any, keys: Any, *args: Any, **kwargs: Any) -> Any:
    keys = keys.remove(torch.DispatchKey.BackendSelect)
    thread = get_ident()
    if not _listeners or thread in _dispatching:  # a backend may implement one collective by others
        return operator.redispatch(keys, *args, **kwargs)
    with declare_outputs(args[0]):
        announce(name, None if _is_called_by_wrapper() else _list_members(args))
    _dispatching.add(thread)
    try:
        return operator.redispatch(keys, *args, **kwargs)
    finally:
        _dispatching.discard(thread)


def _list_members(arguments: Sequence[Any]) -> Sequence[int]:
    group = dist.ProcessGroup.unbox(next(value for value in arguments if isinstance(value, torch.ScriptObject)))
    try:
        return dist.get_process_group_ranks(group)
    except KeyError:  # it was not made by `new_group`
        return range(dist.get_world_size())


def _is_called_by_wrapper() -> bool:
    for frame, _ in walk_stack(sys._getframe()):
        module = frame.f_globals.get("__name__", "")
        if module.startswith(WRAPPER_MODULES):
            return True
        if module != __name__ and module.partition(".")[0] not in TRANSPARENT_PACKAGES:
            return False
    return True  # the autograd thread of a device
