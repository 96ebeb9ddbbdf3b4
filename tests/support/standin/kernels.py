"""The stand-in's kernels: apply CUDA's rules, then run the CPU's kernel on the same memory."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from random import SystemRandom
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import Tensor

from tests.support.standin.device_state import CPU_RNG, NAME, state
from tests.support.standin.memory import track, view_on_device, view_on_host, wrap_storage
from tests.support.standin.streams import synchronize

NONDETERMINISTIC = re.compile(
    r"_?adaptive_avg_pool[23]d_backward|adaptive_max_pool2d_backward|avg_pool3d_backward|fractional_max_pool.d_backward"
    r"|grid_sampler_.d_backward|_ctc_loss_backward|reflection_pad[13]d_backward|nll_loss2d_forward|put_"
)
"""Operations that raise on CUDA in strict mode, after the documentation of `torch.use_deterministic_algorithms`."""

ATOMIC = re.compile(r"index_add_?|scatter_add_?")
"""Operations that add in an arbitrary order on CUDA, unless deterministic algorithms are selected."""

SYNCHRONIZING = re.compile(r"_local_scalar_dense|equal|nonzero|masked_select|bincount|_?unique.*")
"""Operations whose result, or its shape, the host must wait for."""

ALLOCATING = re.compile(r"empty.*|resize_")
OVERWRITING = re.compile(r"fill_|zero_")

INDEX_ERROR = re.compile(r"out of bounds|index out of range")
NO_REDUCTION = 0

generator = torch.Generator()

backward_errors: list[Exception] = []
"""Raised when the backward pass ends. Unwinding through a Python device guard would abort the process."""

_scheduling = SystemRandom()

_lent: WeakValueDictionary[int, torch.UntypedStorage] = WeakValueDictionary()
"""The device storages that gloo has seen, by address. Its futures return them as CPU tensors, which DDP copies from."""


def _map_tensors(function: Callable[[Tensor], Tensor], value: Any) -> Any:
    if isinstance(value, Tensor):
        return function(value)
    return type(value)(_map_tensors(function, part) for part in value) if isinstance(value, list | tuple) else value


@contextmanager
def _use_device_generator() -> Iterator[None]:
    """Lend the device generator's state to the CPU's kernels."""
    with torch.random.fork_rng([], device_type="cpu"):
        torch.set_rng_state(generator.get_state())
        yield
        generator.set_state(torch.get_rng_state())


def _check_argument(operation: str, argument: Any, value: Any) -> None:
    """CUDA accepts only two kinds of CPU tensor: scalars that it reads, and indices."""
    if isinstance(value, torch.Generator):
        raise RuntimeError(f"Expected a '{NAME}' device type for generator but found 'cpu'")
    in_list = isinstance(value, list | tuple)
    for tensor in value if in_list else (value,):
        if not isinstance(tensor, Tensor):
            continue
        if (alias := argument.alias_info) is None or alias.is_write:  # a view touches no memory
            track(tensor, writes=alias is not None)
        if in_list and argument.name == "indices":
            is_mask = tensor.dtype is torch.bool
            state.count(to_device_bytes=tensor.nbytes * tensor.is_cpu, syncs=int(tensor.is_cpu or is_mask))
        elif tensor.is_cpu and (in_list or tensor.dim() or (argument.alias_info and argument.alias_info.is_write)):
            raise RuntimeError(
                f"Expected all tensors to be on the same device, but {argument.name} of {operation} is on cpu and "
                f"other tensors are on {NAME}:0"
            )


def _count_bytes(value: Any) -> int:
    if isinstance(value, Tensor):
        return 0 if value.is_cpu else min(value.nbytes, value.untyped_storage().nbytes())  # it may be expanded
    return sum(map(_count_bytes, value)) if isinstance(value, list | tuple) else 0


def _count_operator(name: str, schema: Any, named: dict[str, Any], results: Any) -> None:
    is_view = any(result.alias_info and not result.alias_info.is_write for result in schema.returns)
    if is_view or ALLOCATING.fullmatch(name):
        return
    inputs = [named.get(argument.name) for argument in schema.arguments if not argument.is_out]
    outputs = [named.get(argument.name) for argument in schema.arguments if argument.is_write]
    read_bytes = 0 if OVERWRITING.fullmatch(name) else _count_bytes(inputs)
    state.count(operators=1, read_bytes=read_bytes, written_bytes=_count_bytes(outputs or results))


def _round_differently(tensor: Tensor) -> Tensor:
    """Change the last bits of some elements, as another order of additions would. No seed repeats this."""
    if tensor.is_floating_point():
        host = view_on_host(tensor)
        steps = torch.randint(-1, 2, host.shape, generator=torch.Generator().manual_seed(_scheduling.getrandbits(63)))
        host.mul_(1 + steps * torch.finfo(host.dtype).eps)
    return tensor


def make_kernel(op: Any) -> Callable[..., Any]:
    """Return the device's kernel for an operator overload that the CPU implements."""
    name, arguments = op._schema.name.rpartition(":")[2], op._schema.arguments
    nondeterministic, synchronizing = NONDETERMINISTIC.fullmatch(name), SYNCHRONIZING.fullmatch(name)
    is_atomic = ATOMIC.fullmatch(name)

    def kernel(*args: Any, **kwargs: Any) -> Any:
        state.check_usable()
        named = {argument.name: value for argument, value in zip(arguments, args, strict=False)} | kwargs
        target = op
        for argument in arguments:
            value = named.get(argument.name)
            _check_argument(name, argument, value)
            if isinstance(value, int | float) and isinstance(argument.type, torch.TensorType):
                target = op.overloadpacket  # the dispatcher unwrapped a scalar, which only another overload accepts
        if nondeterministic and torch.get_deterministic_debug_mode() == 2 and named.get("reduction") != NO_REDUCTION:
            raise RuntimeError(f"{name}_{NAME} does not have a deterministic implementation")
        if synchronizing:
            synchronize()
        if "device" in kwargs:
            kwargs["device"] = torch.device("cpu")
        random = torch.Tag.nondeterministic_seeded in op.tags and not os.environ.get(CPU_RNG)
        with _use_device_generator() if random else nullcontext():
            results = _run_on_host(target, args, kwargs, mutates=op._schema.is_mutable)
        if (nondeterministic and "backward" in name) or (is_atomic and not torch.get_deterministic_debug_mode()):
            _map_tensors(_round_differently, results)
        _count_operator(name, op._schema, named, results)
        return results

    return kernel


def _run_on_host(op: Any, args: Any, kwargs: dict[str, Any], *, mutates: bool) -> Any:
    views: list[tuple[Tensor, Tensor]] = []  # (on the host, on the device)

    def unwrap(tensor: Tensor) -> Tensor:
        if not tensor.is_cpu:
            views.append((view_on_host(tensor), tensor))
        return tensor if tensor.is_cpu else views[-1][0]

    def wrap(result: Tensor) -> Tensor:
        for host, tensor in views:
            if host is result:
                return tensor
        for host, tensor in views:
            if host.untyped_storage() is result.untyped_storage():
                return view_on_device(result, tensor.untyped_storage())
        return view_on_device(result, wrap_storage(result.untyped_storage()))

    try:
        results = op(*_map_tensors(unwrap, args), **{key: _map_tensors(unwrap, one) for key, one in kwargs.items()})
    except (IndexError, RuntimeError) as error:
        if INDEX_ERROR.search(str(error)):
            state.error = "device-side assert triggered"
            state.check_usable()
        raise
    for host, tensor in views if mutates else ():  # `out=` and `resize_` change the layout, and may reallocate
        if host.untyped_storage().nbytes() != tensor.untyped_storage().nbytes():
            view_on_device(host, wrap_storage(host.untyped_storage()), into=tensor)
        elif (host.shape, host.stride()) != (tensor.shape, tensor.stride()):
            view_on_device(host, tensor.untyped_storage(), into=tensor)
    return _map_tensors(wrap, results)


def copy_from(source: Any, target: Tensor, non_blocking: bool = False) -> Tensor:
    """The kernel behind `copy_` and `to`."""
    state.check_usable()
    if isinstance(source, Tensor) and source.is_cpu and (storage := _lent.get(source.untyped_storage().data_ptr())):
        source = view_on_device(source, storage)
    state.count(operators=1, read_bytes=_count_bytes(source), written_bytes=_count_bytes(target))
    if not isinstance(source, Tensor):
        view_on_host(track(target, writes=True)).fill_(source)
        return target
    track(source, writes=False)
    track(target, writes=True)
    if source.is_cpu != target.is_cpu and target.numel():
        direction = "to_host_bytes" if target.is_cpu else "to_device_bytes"
        state.count(**{direction: target.nbytes})
        if not non_blocking:
            synchronize()
    view_on_host(target).copy_(view_on_host(source))
    return target


def _lend(tensor: Tensor) -> Tensor:
    if not tensor.is_cpu:
        _lent[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage()
    return tensor


def make_collective(op: Any) -> Callable[..., Any]:
    """Return the kernel of a c10d operator. It runs on gloo, and has finished when it returns."""

    def collective(*args: Any, **kwargs: Any) -> Any:
        state.check_usable()
        state.count(collectives=1)
        _map_tensors(_lend, args)
        results = _run_on_host(op, args, kwargs, mutates=False)
        if (work := results[-1] if isinstance(results, tuple) else results) is not None:
            work.wait()
        return results

    return collective


def make_autocast_kernel(op: Any, *, lower: bool) -> Callable[..., Any]:
    """Return a kernel that casts floating-point arguments to the autocast dtype if `lower`, or else to float32."""
    autocast = torch.DispatchKeySet(torch.DispatchKey.AutocastPrivateUse1)

    def cast(tensor: Tensor) -> Tensor:
        if tensor.is_cpu or tensor.dtype not in (torch.float32, torch.float16, torch.bfloat16):
            return tensor
        return tensor.to(torch.get_autocast_dtype(NAME) if lower else torch.float32)

    def kernel(*args: Any, **kwargs: Any) -> Any:
        with torch._C._ExcludeDispatchKeyGuard(autocast):
            return op(*_map_tensors(cast, args), **{key: _map_tensors(cast, one) for key, one in kwargs.items()})

    return kernel


def make_recurrent_kernel(op: Any) -> Callable[..., Any]:
    """Return the kernel of a whole recurrent layer. As with cuDNN, it has a backward pass only in training mode."""
    position = [argument.name for argument in op._schema.arguments].index("train")

    def refuse(gradient: Tensor) -> None:
        backward_errors.append(RuntimeError("cudnn RNN backward can only be called in training mode"))

    def kernel(*args: Any) -> Any:
        outputs = op.decompose(*args)
        if torch.backends.cudnn.enabled and not args[position]:
            for output in outputs:
                if output.requires_grad:
                    output.register_hook(refuse)
        return outputs

    return kernel


def _add_bias(gates: Tensor, bias: Tensor | None) -> Tensor:
    return gates if bias is None else gates + bias


def run_lstm_cell(x: Tensor, h: Tensor, cell: Tensor, x_bias: Any = None, h_bias: Any = None) -> tuple[Tensor, ...]:
    """Torch calls a fused cell on accelerators, for which the CPU has no kernel. The last output is a workspace."""
    gates = _add_bias(x, x_bias) + _add_bias(h, h_bias)
    i, f, g, o = gates.chunk(4, dim=1)
    cell = f.sigmoid() * cell + i.sigmoid() * g.tanh()
    return o.sigmoid() * cell.tanh(), cell, gates


def run_gru_cell(x: Tensor, h: Tensor, hidden: Tensor, x_bias: Any = None, h_bias: Any = None) -> tuple[Tensor, ...]:
    """See `run_lstm_cell`."""
    x_r, x_z, x_n = _add_bias(x, x_bias).chunk(3, dim=1)
    h_r, h_z, h_n = _add_bias(h, h_bias).chunk(3, dim=1)
    n = torch.tanh(x_n + torch.sigmoid(x_r + h_r) * h_n)
    return (hidden - n) * torch.sigmoid(x_z + h_z) + n, n
