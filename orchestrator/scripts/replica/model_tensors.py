"""The parameters and buffers of a script's model, which must be equal on all ranks."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from itertools import zip_longest

import msgspec
import torch
from torch import Tensor, nn

from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.scripts.ranks.script_collectives import Collectives
from ripieno.orchestrator.scripts.ranks.step_averaging import StepResult
from ripieno.orchestrator.scripts.ranks.tensor_collectives import decode_tensor, encode_tensor
from ripieno.trainers.gradient_exchange.float_buckets import GradientForm, count_bytes
from ripieno.trainers.gradient_exchange.process_group import Group
from ripieno.trainers.tensors.checksums import sum_bits
from ripieno.trainers.weights.flat_parameter_layout import BUFFER

UNSUPPORTED = {
    "DistributedDataParallel": "Pass the model itself: BackupWorkers replaces DDP",
    "DataParallel": "Pass the model itself, and start one process per GPU",
    "BackupWorkers": "Wrap the model only once",
    **dict.fromkeys(
        ("FullyShardedDataParallel", "FSDPModule", "DeepSpeedEngine"),
        "Every rank needs the whole model; to shard it, write a Task and set train.trainer",
    ),
    "SyncBatchNorm": "It waits for every rank in every step. Use BatchNorm, whose running statistics are averaged",
}


def require_supported(module: nn.Module) -> None:
    """Raise LoopError if a part of the model communicates by itself."""
    if not isinstance(module, nn.Module):
        raise LoopError(f"the first argument of BackupWorkers must be the model, not a {type(module).__name__}.")
    for name, part in module.named_modules():
        for kind in (base.__name__ for base in type(part).__mro__ if base.__name__ in UNSUPPORTED):
            raise LoopError(f"{f'the module {name}' if name else 'the model'} is a {kind}. {UNSUPPORTED[kind]}.")


class ModelTensors:
    """The parameters and the persistent buffers of all wrapped models. Raises LoopError if they cannot be averaged.

    Attributes:
        module: The model, or a container of all.
        names, parameters: Those that were trainable when their model was wrapped.
    """

    def __init__(self, module: nn.Module) -> None:
        self.parameters: list[nn.Parameter] = []
        self._models: list[nn.Module] = []
        self.add(module)

    def add(self, model: nn.Module) -> None:
        """Add a model. The parameters of the earlier ones keep their numbers."""
        self._models.append(model)
        module = model if len(self._models) == 1 else nn.ModuleList(self._models)
        known = set(map(id, self.parameters))
        trainable = known | {id(parameter) for parameter in model.parameters() if parameter.requires_grad}
        named = {name: parameter for name, parameter in module.named_parameters() if id(parameter) in trainable}
        for name, parameter in named.items():
            if nn.parameter.is_lazy(parameter) or parameter.is_complex() or type(parameter).__name__ == "DTensor":
                raise LoopError(f"the parameter {name} is uninitialized, complex or sharded; it must be a real tensor.")
        if len(devices := {parameter.device for parameter in named.values()}) != 1:
            raise LoopError(f"the model needs trainable parameters on one device, but has {sorted(map(str, devices))}.")
        self.module = module
        self.names = list(named)
        self.parameters = list(named.values())
        self.device = devices.pop()
        self.forms = [GradientForm(parameter.numel(), parameter.dtype) for parameter in self.parameters]
        self.size_bytes = count_bytes(self.forms)
        stored = set(map(id, module.state_dict(keep_vars=True).values()))
        self._buffers = {
            f"{BUFFER}{prefix}.{name}": (part, name)
            for prefix, part in module.named_modules()
            for name, buffer in part.named_buffers(recurse=False)
            if id(buffer) in stored
        }

    def get_buffers(self) -> dict[str, Tensor]:
        return {key: getattr(part, name).detach() for key, (part, name) in self._buffers.items()}

    def set_buffers(self, buffers: Mapping[str, Tensor]) -> None:
        for key, value in buffers.items():
            if (buffer := getattr(*self._buffers[key])).shape == value.shape:
                buffer.data.copy_(value)
            else:
                setattr(*self._buffers[key], value.clone())

    def list_frozen(self) -> dict[str, Tensor]:
        """Return the parameters whose gradients are not averaged."""
        known = set(map(id, self.parameters))
        return {name: parameter for name, parameter in self.module.named_parameters() if id(parameter) not in known}

    def describe(self) -> list[str]:
        return [
            f"{'trainable' if tensor.requires_grad else 'constant'} {name} ({tensor.dtype} {list(tensor.shape)})"
            for name, tensor in self._list_all()
        ]

    def synchronize(self, collectives: Collectives, settings: str) -> tuple[list[int], set[int]]:
        """Check that all ranks have the same model, and copy the first one's values as DDP does.

        Return the ranks, and the IDs of the tensors that differed.
        """
        tensors = [tensor for _, tensor in self._list_all()]
        differing = set()
        own = msgspec.msgpack.encode(([settings, *self.describe()], [int(sum_bits([t.detach()])) for t in tensors]))
        ranks, messages = collectives.run("BackupWorkers", lambda group, ranks: (ranks, group.gather(own)))
        descriptions, checksums = zip(*map(msgspec.msgpack.decode, messages), strict=True)
        for rank, description in zip(ranks, descriptions, strict=True):
            require_equal(f"rank {ranks[0]}", descriptions[0], f"rank {rank}", description)
        for tensor, *sums in zip(tensors, *checksums, strict=True):
            if len(set(sums)) > 1:
                data = collectives.run("BackupWorkers", partial(_broadcast, encode_tensor(tensor)))
                tensor.detach().copy_(decode_tensor(data, tensor))
                differing.add(id(tensor))
        return list(ranks), differing

    def require_averaged(self, optimizers: Iterable[torch.optim.Optimizer]) -> None:
        """Raise LoopError if an optimizer could update a parameter with this rank's gradient alone."""
        known = set(map(id, self.parameters))
        for parameter in (p for optimizer in optimizers for group in optimizer.param_groups for p in group["params"]):
            if parameter.requires_grad and id(parameter) not in known:
                names = {id(other): name for name, other in self.module.named_parameters()}
                raise LoopError(
                    f"the optimizer trains {names.get(id(parameter), 'a parameter outside the model')}, whose gradient "
                    "is not averaged. Put all parameters into one module, and wrap it before freezing any that train "
                    "later."
                )

    def apply(self, result: StepResult, *, is_counted: bool) -> None:
        """Replace the gradients and buffers by a step's means."""
        buffers = {key: result.buffers[key] for key in (result.changed if is_counted else result.buffers)}
        for buffer in (buffer for buffer in buffers.values() if not buffer.is_cpu):
            buffer.record_stream(torch.accelerator.current_stream(self.device))
        means = result.mean.take(self.device, [parameter.grad for parameter in self.parameters])
        for number, parameter in enumerate(self.parameters):
            if number not in means or not parameter.requires_grad:
                parameter.grad = None
                continue
            gradient = means[number].view_as(parameter).data  # not a view, which `zero_grad` could not detach
            if not parameter.is_contiguous() or parameter.dtype != gradient.dtype:
                gradient = torch.empty_like(parameter).copy_(gradient)
            parameter.grad = gradient
        self.set_buffers(buffers)

    def _list_all(self) -> list[tuple[str, Tensor]]:
        return [*self.module.named_parameters(), *self.get_buffers().items()]


def require_equal(first: str, expected: Sequence[str], other: str, given: Sequence[str]) -> None:
    """Raise LoopError with the first difference between two ranks' descriptions."""
    for left, right in zip_longest(expected, given, fillvalue="nothing"):
        if left != right:
            raise LoopError(f"{other} has {right} where {first} has {left}. Wrap the same model on all ranks.")


def _broadcast(data: bytes, group: Group, ranks: Sequence[int]) -> bytes:
    return group.broadcast(data)
