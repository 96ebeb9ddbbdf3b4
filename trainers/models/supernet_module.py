"""A supernet as one trainable module, built from a task's ordinary models.

Each architecture is built by `Task.model`, and its parameters are replaced by slices of the shared ones (see
`supernet`), so that its loss backpropagates into them.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from ripieno.trainers.errors import ModelUnsupported
from ripieno.trainers.models.packed_weights import Packing
from ripieno.trainers.models.supernet_weight_slicing import Region, Share
from ripieno.trainers.rng_seeding import seed_shared_rngs

MAX_SUBNETS = 128  # built architectures that a supernet keeps; building a small model takes longer than its step
MAX_OWN_BYTES = 256 << 20  # of their frozen parameters and buffers

_Slot: TypeAlias = tuple[nn.Module, str]


class SharedPart(NamedTuple):
    """The elements of the shared parameter `name` that form an architecture's parameter of this `shape`.

    Attributes:
        region: None for all elements.
        unpacked: The shape to which `region` refers, if the shared parameter is a packed weight.
    """

    name: str
    region: Region | None
    unpacked: tuple[int, ...] | None
    shape: tuple[int, ...]

    def read(self, whole: Tensor) -> Tensor:
        """Return this part of the shared parameter, or of another tensor of its shape."""
        if self.region is None:
            return whole
        return whole.reshape(self.unpacked)[self.region].reshape(self.shape) if self.unpacked else whole[self.region]

    def write(self, whole: Tensor, part: Tensor) -> None:
        """Overwrite this part of a contiguous tensor."""
        target = whole if self.region is None else whole.view(self.unpacked or whole.shape)[self.region]
        target.copy_(part.reshape(target.shape))


class _Subnet(NamedTuple):
    """A built architecture, with the source of each trainable parameter and the initial value of each buffer."""

    model: nn.Module
    parameters: list[tuple[SharedPart, list[_Slot]]]
    buffers: list[tuple[nn.Module, str, Tensor]]
    size_bytes: int


class _Use(NamedTuple):
    """A trainable parameter of an architecture."""

    owner: nn.Module
    name: str
    parameter: nn.Parameter
    share: Share


class Supernet(nn.Module):
    """The weights that all architectures of a search space share.

    BatchNorm uses the statistics of its batch, since running ones belong to one architecture.

    Args:
        build: Builds the model with these arguments.
        covering: Arguments of architectures that together have every parameter in its largest shape, the largest last.
    """

    def __init__(self, build: Callable[[Mapping[str, Any]], nn.Module], covering: Sequence[Mapping[str, Any]]) -> None:
        super().__init__()
        self._build, self._largest, self._seed = build, covering[-1], torch.initial_seed()
        self._subnets: dict[str, _Subnet] = {}  # by their arguments, the selected one last
        self._shared: dict[str, nn.Parameter] = {}
        self._names: dict[str, str] = {}  # sharing key -> name of the shared parameter
        self._shapes: dict[str, tuple[int, ...]] = {}  # sharing key -> its unpacked shape
        self.known_costs: dict[str, dict[str, float]] = {}  # parameter and FLOP counts, by architecture
        initial: dict[str, Tensor] = {}
        packings: dict[str, Packing] = {}
        for arguments in reversed(covering):
            for use in _list_uses(build(arguments)):
                key = use.share.find_key(self._shapes)
                name = self._names.setdefault(key, _make_unique(use.name, initial))
                initial[name] = _pad_to_union(initial.get(name), use)
                self._shapes[key] = tuple(initial[name].shape)
                packings[name] = use.share.packing
        for name, tensor in initial.items():
            self._register(name, nn.Parameter(tensor.reshape(packings[name].pack(tensor.shape))))

    def select(self, arguments: Mapping[str, Any]) -> None:
        """Make this architecture the one that `bind` returns. Cost: builds the model, unless it is a recent one."""
        key = json.dumps(arguments, sort_keys=True)
        subnet = self._subnets.pop(key) if key in self._subnets else self._build_subnet(arguments)
        self._subnets[key] = subnet
        for owner, name, initial in subnet.buffers:  # a result must not depend on this worker's earlier steps
            owner._buffers[name] = initial.clone()
        while len(self._subnets) > 1 and (
            len(self._subnets) > MAX_SUBNETS or sum(one.size_bytes for one in self._subnets.values()) > MAX_OWN_BYTES
        ):
            del self._subnets[next(iter(self._subnets))]

    def bind(self, copy: bool = False) -> nn.Module:
        """Return the selected architecture, by default the largest, with the current shared weights.

        With `copy`, it gets parameters of its own, and training it leaves the shared weights unchanged.
        """
        if not self._subnets:
            self.select(self._largest)
        subnet = next(reversed(self._subnets.values()))
        for source, slots in subnet.parameters:
            tensor = source.read(self._shared[source.name])
            bound: Any = nn.Parameter(tensor.detach().clone()) if copy else tensor
            for owner, name in slots:
                owner._parameters[name] = bound
        return subnet.model if subnet.model.training == self.training else subnet.model.train(self.training)

    def locate(self, model: nn.Module) -> dict[int, SharedPart]:
        """Return the parts of the shared weights that an architecture uses, by the `id` of its parameters."""
        return self._locate(list(_list_uses(model)))

    def _locate(self, uses: Sequence[_Use]) -> dict[int, SharedPart]:
        parts = {}
        for use in _list_first_uses(uses):
            if _is_covered(share := use.share, self._shapes):
                full = self._shapes[key := share.find_key(self._shapes)]
                region = None if share.shape == full else share.locate(share.shape, full)
                unpacked = full if share.packing.blocks else None
                parts[id(use.parameter)] = SharedPart(self._names[key], region, unpacked, tuple(use.parameter.shape))
        return parts

    def _build_subnet(self, arguments: Mapping[str, Any]) -> _Subnet:
        with seed_shared_rngs(self._seed, torch.device("cpu")):
            model = self._build(arguments)
        uses, device = list(_list_uses(model)), next(self.parameters()).device
        parts = self._locate(uses)
        parameters: dict[int, tuple[SharedPart, list[_Slot]]] = {}
        for use in uses:
            if (key := id(use.parameter)) not in parts:
                raise ModelUnsupported(_describe_unshared(use, arguments))
            parameters.setdefault(key, (parts[key], []))[1].append((use.owner, leaf := use.name.rpartition(".")[2]))
            if not isinstance(use.owner, torch.jit.ScriptModule):  # where None would remove the parameter
                use.owner._parameters[leaf] = None
        for norm in (child for child in model.modules() if isinstance(child, _BatchNorm)):
            norm.track_running_stats, norm.running_mean, norm.running_var = False, None, None
            norm.register_forward_pre_hook(_allow_single_value)
        model = model if device.type == "cpu" else model.to(device)
        owners = (child for child in model.modules() if not isinstance(child, _BatchNorm))
        buffers = [(owner, name, b) for owner in owners for name, b in owner._buffers.items() if b is not None]
        size_bytes = sum(tensor.nbytes for tensor in (*model.parameters(), *model.buffers(), *model.buffers()))
        return _Subnet(model, list(parameters.values()), buffers, size_bytes)

    def _register(self, name: str, parameter: nn.Parameter) -> None:
        """Register a parameter under a dotted name, so that the patterns of parameter groups match it."""
        *path, leaf = name.split(".")
        owner: nn.Module = self
        for part in path:
            owner = owner._modules.get(part) or owner._modules.setdefault(part, nn.Module()) or owner
        owner._parameters[leaf] = self._shared[name] = parameter


def find_unshared_parameter(
    build: Callable[[Mapping[str, Any]], nn.Module | None],
    covering: Sequence[Mapping[str, Any]],
    others: Sequence[Mapping[str, Any]],
) -> str:
    """Describe a parameter of `others` that a supernet of `covering` lacks, or return "". Reads only shapes."""
    shapes: dict[str, tuple[int, ...]] = {}
    for model in map(build, reversed(covering)):
        if model is None:
            return ""
        for use in _list_uses(model):
            key = use.share.find_key(shapes)
            shapes[key] = tuple(map(max, shapes.get(key, use.share.shape), use.share.shape))
    for arguments in others:
        uses = [] if (model := build(arguments)) is None else [*_list_uses(model)]
        for use in _list_first_uses(uses):
            if not _is_covered(use.share, shapes):
                return _describe_unshared(use, arguments)
    return ""


def _list_first_uses(uses: Sequence[_Use]) -> Iterable[_Use]:
    """Return one use of each parameter. A tied one goes by its first name."""
    return {id(use.parameter): use for use in reversed(uses)}.values()


def _is_covered(share: Share, shapes: Mapping[str, tuple[int, ...]]) -> bool:
    key = share.find_key(shapes)
    return key in shapes and all(map(int.__le__, share.shape, shapes[key]))


def _describe_unshared(use: _Use, arguments: Mapping[str, Any]) -> str:
    return (
        f"a supernet cannot train the architecture {dict(arguments)}, because its parameter {use.name} of shape "
        f"{list(use.parameter.shape)} exists only for a combination of options. Set search.method.autohas.weights to "
        "`kept`, which trains each candidate briefly"
    )


def _allow_single_value(norm: _BatchNorm, inputs: tuple[Tensor, ...]) -> None:
    """Evaluate one value per channel, which has no batch statistics, with the initial running ones.

    FLOPs and latency are measured on one sample, and the last batch of a validation may have only one.
    """
    norm.running_mean = norm.running_var = None
    if inputs and not norm.training and inputs[0].numel() == norm.num_features:
        like = inputs[0].flatten() if norm.weight is None else norm.weight  # under autocast, their dtypes differ
        norm.running_mean, norm.running_var = torch.zeros_like(like), torch.ones_like(like)


def _make_unique(name: str, taken: Mapping[str, Tensor]) -> str:
    """Return the name or, if it is taken, one with the same beginning and end."""
    path, _, leaf = name.rpartition(".")
    return f"{path}.variant{len(taken)}.{leaf}".lstrip(".") if name in taken else name


def _list_uses(model: nn.Module) -> Iterator[_Use]:
    for path, owner in model.named_modules():
        for leaf, parameter in owner._parameters.items():
            if parameter is not None and parameter.requires_grad:
                name = f"{path}.{leaf}".lstrip(".")
                yield _Use(owner, name, parameter, Share.create(name, parameter.shape, owner))


def _pad_to_union(known: Tensor | None, use: _Use) -> Tensor:
    """Return initial values that cover both shapes. The known values win, as they come from larger architectures."""
    own = use.parameter.detach().reshape(use.share.shape)
    if known is None or (shape := tuple(map(max, known.shape, own.shape))) == known.shape:
        return own.clone() if known is None else known
    whole = own.new_zeros(shape)
    for part in (own, known):
        whole[use.share.locate(part.shape, shape)] = part
    return whole
