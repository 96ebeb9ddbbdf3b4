"""Registration of the stand-in as torch's PrivateUse1 backend. It affects the whole process and cannot be undone.

Torch calls `register` at import in every process that has the folder `site` on its path, as for any vendor's backend.
"""

from __future__ import annotations

import os
import warnings
from collections.abc import Iterator
from contextlib import nullcontext
from functools import cache, wraps
from types import ModuleType, SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch.library import Library, fallthrough_kernel
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

from tests.support.standin import kernels, nccl, streams
from tests.support.standin.device_state import MODEL_NAME, NAME, get_capacity_bytes, is_available, state
from tests.support.standin.memory import patch_storage_methods, record_stream, set_storage

KEY = "PrivateUse1"
SEED_OFFSET = 0x57A4D1  # like CUDA, the device draws other numbers than the CPU from the same seed
AUTOCAST_LOWER = "addmm baddbmm bmm conv1d conv2d conv3d linear matmul mm scaled_dot_product_attention"
AUTOCAST_FLOAT32 = "cross_entropy_loss group_norm layer_norm log_softmax.int mse_loss nll_loss softmax.int"
RECURRENT = "lstm.input lstm.data gru.input gru.data rnn_tanh.input rnn_tanh.data rnn_relu.input rnn_relu.data"
COLLECTIVES = (
    "allreduce_ allreduce_coalesced_ broadcast_ reduce_ allgather_ _allgather_base_ allgather_into_tensor_coalesced_ "
    "gather_ scatter_ reduce_scatter_ _reduce_scatter_base_ reduce_scatter_tensor_coalesced_ alltoall_base_"
)


def _reset_peak(device: Any = None) -> None:
    state.total.peak_bytes = state.allocated_bytes


def _get_name(device: Any = None) -> str:
    return os.environ.get(MODEL_NAME, "Stand-in GPU")


def _get_properties(device: Any = None) -> SimpleNamespace:
    """A process's only device stands for the one that its launcher means it to select."""
    uuid = f"{os.environ.get('CUDA_VISIBLE_DEVICES', 'all')}-{os.environ.get('LOCAL_RANK', 0)}"
    return SimpleNamespace(name=_get_name(), total_memory=get_capacity_bytes(), uuid=uuid)


def _seed(seed: int) -> None:
    kernels.generator.manual_seed(seed ^ SEED_OFFSET)


ACCELERATOR_FUNCTIONS = {
    "synchronize": streams.synchronize,
    "current_stream": streams.get_current,
    "empty_cache": lambda: None,
    "memory_allocated": lambda device=None: state.allocated_bytes,
    "max_memory_allocated": lambda device=None: state.total.peak_bytes,
    "reset_peak_memory_stats": _reset_peak,
}
"""Functions of both `torch.standin` and `torch.accelerator`. A Python backend cannot supply the latter otherwise."""

MODULE_FUNCTIONS = {
    "Event": streams.Event,
    "Stream": streams.Stream,
    "default_stream": lambda device=None: streams.DEFAULT,
    "stream": streams.use_stream,
    "_sleep": streams.sleep_cycles,
    "device": nullcontext,
    "set_device": lambda device: None,
    "current_device": lambda: 0,
    "device_count": lambda: int(is_available()),
    "is_available": is_available,
    "is_initialized": lambda: state.owner_pid != 0,
    "_is_in_bad_fork": lambda: state.owner_pid not in (0, os.getpid()),
    "get_device_name": _get_name,
    "get_device_properties": _get_properties,
    "get_amp_supported_dtype": lambda: [torch.bfloat16, torch.float16],
    "set_per_process_memory_fraction": lambda fraction: setattr(state, "memory_fraction", fraction),
    "manual_seed": _seed,
    "manual_seed_all": _seed,
    "get_rng_state": lambda device=None: kernels.generator.get_state(),
    "set_rng_state": lambda new_state, device=None: kernels.generator.set_state(new_state),
}


def _find_operator(namespace: Any, name: str) -> Any:
    packet, _, overload = name.partition(".")
    return getattr(getattr(namespace, packet, None), overload or "default", None)


def _list_kernels() -> Iterator[tuple[str, Any]]:
    """Yield each ATen operator's name and kernel. One fallback would not do: composite kernels take precedence."""
    on_cpu = torch._C._dispatch_get_registrations_for_dispatch_key("CPU")
    names = [name.removeprefix("aten::") for name in on_cpu if name.startswith("aten::") and "::set_" not in name]
    for name in (*names, "convolution", "convolution_backward"):
        if op := _find_operator(torch.ops.aten, name):
            yield name, kernels.make_kernel(op)
    histc = kernels.make_kernel(torch.ops.aten.histc.default)  # only CUDA's kernel takes integers
    yield "histc", lambda values, *args: histc(values.double(), *args).to(values.dtype)
    yield "_copy_from", kernels.copy_from
    yield "set_.source_Storage_storage_offset", set_storage
    yield "record_stream", lambda tensor, stream: None


def _run_library_operator(op: Any, *args: Any, **kwargs: Any) -> Any:
    """Run an operator that another library defines, such as torchvision's `nms`, which has a kernel for CUDA too."""
    return kernels.make_kernel(op)(*args, **kwargs)


def _patch_python_interfaces() -> None:
    """Supply in Python what other backends implement in C++: streams, memory statistics and pinned memory."""
    vars(torch.accelerator).update(ACCELERATOR_FUNCTIONS)
    patch_storage_methods()

    def pin_memory(tensor: torch.Tensor, device: Any = None) -> torch.Tensor:
        pinned = tensor.clone()
        vars(pinned.untyped_storage())["pinned"] = True
        return pinned

    def new_empty(tensor: torch.Tensor, *size: Any, pin_memory: bool = False, **options: Any) -> torch.Tensor:
        new = torch._C.TensorBase.new_empty(tensor, *size, **options)
        return new.pin_memory() if pin_memory else new

    tensor_type: Any = torch.Tensor
    tensor_type.record_stream = record_stream
    tensor_type.new_empty = new_empty
    tensor_type.pin_memory = pin_memory
    tensor_type.is_pinned = lambda tensor, device=None: "pinned" in vars(tensor.untyped_storage())
    dist.Backend.default_device_backend_map[NAME] = "gloo"
    dist.ProcessGroupNCCL = nccl.ProcessGroupNCCL


def _defer_hook_errors() -> None:
    """Raise a gradient hook's exception when backward ends; see `kernels.backward_errors`."""
    register_hook, errors = torch.Tensor.register_post_accumulate_grad_hook, kernels.backward_errors

    def guard(hook: Any) -> Any:
        def call(tensor: torch.Tensor) -> None:
            try:
                if not errors:
                    hook(tensor)
            except Exception as error:
                errors.append(error)

        call.__module__ = getattr(hook, "func", hook).__module__  # a script's audit tells by it whose hook this is
        return call

    def raise_afterwards(differentiate: Any) -> Any:
        @wraps(differentiate)
        def run(*args: Any, **kwargs: Any) -> Any:
            result = differentiate(*args, **kwargs)
            if errors:
                del errors[1:]
                raise errors.pop()  # a variable would form a cycle with the traceback, which holds the gradients
            return result

        return run

    torch.Tensor.register_post_accumulate_grad_hook = lambda tensor, hook: register_hook(tensor, guard(hook))
    torch.autograd.backward = raise_afterwards(torch.autograd.backward)
    torch.autograd.grad = raise_afterwards(torch.autograd.grad)


@cache  # also keeps the libraries, whose kernels are removed when they are freed
def register() -> tuple[Library, ...]:
    """Register the device. Call this before the first backward pass, which fixes autograd's set of devices."""
    module = ModuleType(f"torch.{NAME}")
    vars(module).update(MODULE_FUNCTIONS | ACCELERATOR_FUNCTIONS)
    _setup_privateuseone_for_python_backend(NAME, module)
    _patch_python_interfaces()
    _defer_hook_errors()
    aten, c10d, every = (Library(namespace, "IMPL") for namespace in ("aten", "c10d", "_"))
    with warnings.catch_warnings(action="ignore"):  # about replaced kernels
        for name, kernel in _list_kernels():
            aten.impl(name, kernel, KEY)
        for key in (KEY, f"Autograd{KEY}"):
            aten.impl("_thnn_fused_lstm_cell", kernels.run_lstm_cell, key)
            aten.impl("_thnn_fused_gru_cell", kernels.run_gru_cell, key)
            aten.impl("_has_compatible_shallow_copy_type", lambda a, b: not (a.is_meta or b.is_meta), key)
        for name in RECURRENT.split():
            aten.impl(name, kernels.make_recurrent_kernel(_find_operator(torch.ops.aten, name)), f"Autograd{KEY}")
        for key in ("Conjugate", "Negative"):  # their fallbacks resolve a view by copying it, and would recurse forever
            aten.impl("_copy_from", fallthrough_kernel, key)
        for name in COLLECTIVES.split():
            c10d.impl(name, kernels.make_collective(_find_operator(torch.ops.c10d, name)), KEY)
    every.fallback(_run_library_operator, KEY)
    every.fallback(fallthrough_kernel, f"Autocast{KEY}")
    for names, lower in ((AUTOCAST_LOWER, True), (AUTOCAST_FLOAT32, False)):
        for name in names.split():
            kernel = kernels.make_autocast_kernel(_find_operator(torch.ops.aten, name), lower=lower)
            aten.impl(name, kernel, f"Autocast{KEY}")
    return aten, c10d, every
