"""A supernet as one trainable module, built from a task's ordinary models.

Each architecture is built by `Task.model`, and its parameters are replaced by slices of the shared ones (see
`supernet`), so that its loss backpropagates into them.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from ripieno._shared import behaviors
from ripieno.trainers.models.packed_weights import Packing
from ripieno.trainers.models.supernet_weight_slicing import Share
from ripieno.trainers.rng_seeding import seed_shared_rngs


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
        behavior: The run's behavior version.
    """

    def __init__(
        self,
        build: Callable[[Mapping[str, Any]], nn.Module],
        covering: Sequence[Mapping[str, Any]],
        behavior: int = behaviors.BEHAVIOR,
    ) -> None:
        super().__init__()
        self._behavior = behavior
        self._build, self._largest, self._seed = build, covering[-1], torch.initial_seed()
        self._selected: list[tuple[nn.Module, list[_Use]]] = []  # in a list, so that it is not a submodule
        self._names: dict[str, str] = {}  # sharing key -> name of the shared parameter
        self._shapes: dict[str, tuple[int, ...]] = {}  # sharing key -> its unpacked shape
        self.known_costs: dict[str, dict[str, float]] = {}  # parameter and FLOP counts, by architecture
        initial: dict[str, Tensor] = {}
        packings: dict[str, Packing] = {}
        for arguments in reversed(covering):
            for use in _list_uses(build(arguments), behavior):
                key = use.share.find_key(self._shapes)
                name = self._names.setdefault(key, _make_unique(use.name, initial))
                initial[name] = _pad_to_union(initial.get(name), use)
                self._shapes[key] = tuple(initial[name].shape)
                packings[name] = use.share.packing
        for name, tensor in initial.items():
            self._register(name, nn.Parameter(tensor.reshape(packings[name].pack(tensor.shape))))

    def select(self, arguments: Mapping[str, Any]) -> None:
        """Make this architecture the one that `bind` returns. Cost: builds the model."""
        with seed_shared_rngs(self._seed, torch.device("cpu")):
            model = self._build(arguments)
        uses = list(_list_uses(model, self._behavior))
        for use in uses:
            if not isinstance(use.owner, torch.jit.ScriptModule):  # where None would remove the parameter
                use.owner._parameters[use.name.rpartition(".")[2]] = None
        for norm in (child for child in model.modules() if isinstance(child, _BatchNorm)):
            norm.track_running_stats, norm.running_mean, norm.running_var = False, None, None
            norm.register_forward_pre_hook(_allow_single_value)
        device = next(self.parameters()).device
        self._selected[:] = [(model if device.type == "cpu" else model.to(device), uses)]

    def bind(self, copy: bool = False) -> nn.Module:
        """Return the selected architecture, by default the largest, with the current shared weights.

        With `copy`, it gets parameters of its own, and training it leaves the shared weights unchanged.
        """
        if not self._selected:
            self.select(self._largest)
        model, uses = self._selected[0]
        slices: dict[int, Any] = {}  # by the original parameter, which may be tied
        for use in uses:
            if id(use.parameter) not in slices:
                part = self._slice(use)
                slices[id(use.parameter)] = nn.Parameter(part.detach().clone()) if copy else part
            use.owner._parameters[use.name.rpartition(".")[2]] = slices[id(use.parameter)]
        return model if model.training == self.training else model.train(self.training)

    def _slice(self, use: _Use) -> Tensor:
        share = use.share
        shape = use.parameter.shape
        key = share.find_key(self._shapes)
        if key in self._names and all(map(int.__le__, share.shape, full := self._shapes[key])):
            whole = self.get_parameter(self._names[key])
            if share.shape == full:
                return whole
            unpacked = whole.reshape(full) if share.packing.blocks else whole
            part = unpacked[share.locate(share.shape, full)]
            return part.reshape(shape) if share.packing.blocks else part
        warnings.warn(
            f"some architectures in search.space will score too low: their parameter {use.name} of shape {list(shape)} "
            "is missing from the shared weights (supernet) and stays untrained. Give alternative layers different "
            "attribute names, or set search.method.autohas.weights to `kept` to train each candidate briefly",
            stacklevel=1,
        )
        return use.parameter.detach().to(next(self.parameters()).device)

    def _register(self, name: str, parameter: nn.Parameter) -> None:
        """Register a parameter under a dotted name, so that the patterns of parameter groups match it."""
        *path, leaf = name.split(".")
        owner: nn.Module = self
        for part in path:
            owner = owner._modules.get(part) or owner._modules.setdefault(part, nn.Module()) or owner
        owner._parameters[leaf] = parameter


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


def _list_uses(model: nn.Module, behavior: int) -> Iterator[_Use]:
    for path, owner in model.named_modules():
        for leaf, parameter in owner._parameters.items():
            if parameter is not None and parameter.requires_grad:
                name = f"{path}.{leaf}".lstrip(".")
                yield _Use(owner, name, parameter, Share.create(name, parameter.shape, owner, behavior))


def _pad_to_union(known: Tensor | None, use: _Use) -> Tensor:
    """Return initial values that cover both shapes. The known values win, as they come from larger architectures."""
    own = use.parameter.detach().reshape(use.share.shape)
    if known is None or (shape := tuple(map(max, known.shape, own.shape))) == known.shape:
        return own.clone() if known is None else known
    whole = own.new_zeros(shape)
    for part in (own, known):
        whole[use.share.locate(part.shape, shape)] = part
    return whole
