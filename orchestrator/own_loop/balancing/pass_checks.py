"""Refusal of models and loop bodies that would hang, or train differently, if batches moved."""

from __future__ import annotations

import sys
import traceback
import warnings
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.overrides import TorchFunctionMode

from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.own_loop.balancing.backends import name_wrapper
from ripieno.trainers.tensors.checksums import sum_bits

BACKWARD = (torch.Tensor.backward, torch.autograd.backward, torch.autograd.grad)
COLLECTIVE_MODULES = ("torch.distributed.distributed_c10d", "torch._ops._c10d_functional")
BACKEND_MODULES = (
    "torch.distributed.fsdp",
    "torch.distributed.tensor",
    "torch.nn.parallel",
    "deepspeed.runtime",
)
LIBRARIES = ("torch", "deepspeed", "typing_extensions", "contextlib")
BATCH_NORMS = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm)


def check_batch_norms(model: nn.Module, *, splits: bool) -> None:
    """Raise LoopError if a layer's batch statistics would be those of other samples."""
    for name, module in model.named_modules():
        if isinstance(module, BATCH_NORMS) and (module.training or module.running_mean is None):
            if isinstance(module, nn.SyncBatchNorm):
                raise LoopError(
                    f"the layer {name!r} is a SyncBatchNorm, which needs the same batches to run at the same time. "
                    "Use BatchNorm without `split`, or a norm of single samples."
                )
            if splits:
                raise LoopError(
                    f"the layer {name!r} is a BatchNorm, whose statistics depend on the batch. Leave out `split`, or "
                    "freeze the layer with `eval()`."
                )


@contextmanager
def watch_frozen_parameters(model: nn.Module) -> Iterator[None]:
    """Raise LoopError if a pass changes a frozen parameter, which would then depend on a rank's number of passes."""
    frozen = {
        name: parameter
        for name, parameter in model.named_parameters()
        if type(parameter) is nn.Parameter and not parameter.requires_grad
    }
    before = {name: int(sum_bits([parameter.detach()])) for name, parameter in frozen.items()}
    yield
    for name, parameter in frozen.items():
        if int(sum_bits([parameter.detach()])) != before[name]:
            raise LoopError(
                f"a pass changes the frozen parameter {name!r}, but ranks run different numbers of passes. Update a "
                "moving average after `optimizer.step()`."
            )


@contextmanager
def watch_pass(model: nn.Module, replica: Collection[int], lockstep: Collection[int]) -> Iterator[None]:
    """Raise LoopError if the enclosed pass has no backward, runs another wrapper, or calls an unsafe collective.

    Args:
        model: The module that the script has passed.
        replica: The ranks that a collective may include before the backward pass.
        lockstep: Those that it may include afterwards.
    """
    known = set(model.modules())

    def check_module(module: nn.Module, _: object) -> None:
        if torch.compiler.is_compiling() or module in known:
            return
        if kind := name_wrapper(module):
            raise LoopError(
                f"the loop runs a {kind} module that is not part of the model given to `balance`. Pass the wrapped "
                "model, or an nn.ModuleList of all that the loop runs."
            )

    with warnings.catch_warnings(), register_module_forward_pre_hook(check_module), _Calls(replica, lockstep) as calls:
        warnings.filterwarnings("ignore", ".*global hooks on modules")  # of torch.compile
        yield
    if not calls.has_backward:
        raise LoopError(
            "the loop took another batch without a backward pass. Run forward and backward within "
            "`for batch in step`; do not collect or prefetch its batches."
        )


class _Calls(TorchFunctionMode):
    """Sees the script's calls of PyTorch functions, apart from those within a backward pass or compiled code."""

    def __init__(self, replica: Collection[int], lockstep: Collection[int]) -> None:
        super().__init__()
        self._replica = set(replica)
        self._lockstep = set(lockstep)
        self.has_backward = False

    def __torch_function__(
        self, func: Callable[..., Any], types: object, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        if func in BACKWARD:
            self.has_backward = True
        elif not torch.compiler.is_compiling() and getattr(func, "__module__", None) in COLLECTIVE_MODULES:
            self._check_collective(func.__name__, [*args, *kwargs.values()])
        return func(*args, **kwargs)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _check_collective(self, name: str, arguments: Sequence[object]) -> None:
        group = next((value for value in arguments if isinstance(value, dist.ProcessGroup)), dist.group.WORLD)
        allowed = self._lockstep if self.has_backward else self._replica
        if allowed.issuperset(dist.get_process_group_ranks(group)) or _is_called_by_backend():
            return
        raise LoopError(
            f"the loop calls the collective `{name}` for each batch, but ranks no longer run matching batches. Move it "
            "after `for batch in step`, or under `if accelerator.sync_gradients`; in Lightning, log with "
            "on_step=False. If the loss needs it, this script cannot be balanced."
        )


def _is_called_by_backend() -> bool:
    for frame, _ in traceback.walk_stack(sys._getframe()):
        module = frame.f_globals.get("__name__", "")
        if module.startswith(BACKEND_MODULES):
            return True
        if module != __name__ and module.partition(".")[0] not in LIBRARIES:
            return False
    return False
