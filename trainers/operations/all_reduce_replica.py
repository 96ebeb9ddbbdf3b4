"""A replica of the weights and the optimizer state, and the operations of the collective exchange on it.

A worker steps its replica in place. The kinds at the end do the same work as pure functions of values, for replay and
for pools that compute in one process.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from itertools import accumulate, pairwise
from typing import Self

import msgspec
import torch
from torch import Tensor

from ripieno.trainers.gradient_exchange.backward_overlap import LocalGradient
from ripieno.trainers.gradient_exchange.gradient_averaging import MeanGradient, average
from ripieno.trainers.gradient_exchange.process_group import Group
from ripieno.trainers.operations.flat_weight_update import update_flat_weights
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.operations.optimizer_step import AggregateParams, average_weights
from ripieno.trainers.optimizing.functional_optimizer import Stepper
from ripieno.trainers.tensors.deterministic_sums import CHUNK, DEVICE_CHUNK, squared_norm
from ripieno.trainers.tensors.device_transfer import Scalar, copy_to_device, copy_to_host, read_scalars
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import (
    FROZEN,
    PARAMETERS,
    ParameterSlice,
    select_frozen_overrides,
)
from ripieno.trainers.weights.weight_checksums import WeightChecksums

WEIGHTS, STATE = "resident_weights", "resident_state"
"""The outputs that represent a replica: its weights, and its other parts."""

CUTS = "cuts"
"""In a replayed gradient of a sharded worker: the offsets at which its ranks' shards begin. Blocks restart there."""

SUMMED = ("change_norm2", "step_norm2", "step_dot_gradient")
SHARD = "shard."
PREVIOUS = "previous"


class StepParams(AggregateParams, frozen=True, kw_only=True):
    """The parameters of `AggregateParams`, for the member with rank `rank` of `size`.

    Attributes:
        keep: The number of weight versions that the next LAWA average needs, if this step computes one.
        mean_norm2: The squared norm of the whole mean gradient, for clipping when each rank has only a shard.
        carries_previous: For `step_replica`: pass the mean gradient and the update on to the next step, in the part
            "previous". A simulation needs them for the quorum's statistics, and a replay does not.
    """

    rank: int = 0
    size: int = 1
    keep: int = 0
    mean_norm2: float | None = None
    carries_previous: bool = False


class Replica:
    """The training state that every member holds.

    Attributes:
        parts: "weights", "optimizer" and, with weight averaging, "average" and "kept.<n>". Only "weights" has the
            frozen parameters; see `get_part`.
        checksums: Of "weights". A forward pass shares them.
    """

    def __init__(self, parts: Mapping[str, Tensors]) -> None:
        self.parts = {"optimizer": {}, **parts}
        self.checksums = WeightChecksums()
        self._previous: dict[str, Tensor] = {}  # this member's slice of the last mean gradient and the last update
        self._previous_slice = slice(0)
        self._unread: Mapping[str, Scalar] = {"copied": 1.0}  # of the last step, for `measure`

    @classmethod
    def load(cls, inputs: Mapping[str, Tensors], device: torch.device) -> Self:
        """Copy a replica to a device, from its parts or from the inputs "shard.<n>".

        With shards, the optional input "weights" supplies frozen parameters that differ from those of `Task.model`.
        """
        shards = [inputs[f"{SHARD}{number}"] for number in range(sum(name.startswith(SHARD) for name in inputs))]
        tensors = join_names({"weights": select_frozen_overrides(inputs.get("weights", {}))})
        tensors |= {} if shards else strip_frozen(join_names(inputs))
        for name in shards[0] if shards else ():
            pieces = [shard[name] for shard in shards if name in shard]
            tensors[name] = torch.cat(pieces) if len(pieces) > 1 else pieces[0]
        return cls.from_tensors({name: _copy_to(device, name, tensor) for name, tensor in tensors.items()})

    @classmethod
    def from_tensors(cls, tensors: Tensors) -> Self:
        """Build a replica from the result of `tensors`, without copying."""
        parts: dict[str, dict[str, Tensor]] = {}
        for key, tensor in tensors.items():
            part, _, name = key.partition("/")
            parts.setdefault(part, {})[name] = tensor
        return cls(parts)

    @property
    def weights(self) -> Tensors:
        return self.parts["weights"]

    @property
    def frozen(self) -> Tensors:
        """The frozen parameters that differ from those of `Task.model`. They are the same throughout a run."""
        return select_frozen_overrides(self.weights)

    def get_part(self, name: str) -> Tensors:
        """Return a part as an ordinary value, not copied. Versions of the weights include the frozen parameters."""
        return self.parts[name] if name == "optimizer" else {**self.parts[name], **self.frozen}

    def send(self, group: Group, rank: int) -> None:
        """Send this replica to a member that calls `receive`, without the frozen parameters that it already has."""
        known = group.receive(rank)
        group.send({key: tensor for key, tensor in self.tensors().items() if key not in known}, rank)

    @classmethod
    def receive(cls, group: Group, rank: int, frozen: Tensors) -> Self:
        """Receive a member's replica. `frozen` is from this process's previous replica, or empty."""
        known = join_names({"weights": frozen})
        group.send(dict.fromkeys(known, torch.empty(0)), rank)
        return cls.from_tensors({**group.receive(rank), **known})

    def tensors(self) -> Tensors:
        """Return all parts as one value, not copied."""
        return join_names(self.parts)

    def record_stream(self, stream: torch.Stream) -> None:
        """Keep the memory of the present tensors from being reused while this stream still works on them."""
        for tensor in (*self.tensors().values(), *self._previous.values(), *self._unread.values()):
            if isinstance(tensor, Tensor) and not tensor.is_cpu:
                tensor.record_stream(stream)

    def shard(self, number: int, count: int) -> Tensors:
        """Return one of `count` shards of a snapshot, not copied. Frozen parameters are left out."""
        return {
            key: tensor.tensor_split(count)[number] if tensor.dim() else tensor
            for key, tensor in strip_frozen(self.tensors()).items()
            if tensor.dim() or number == 0
        }

    def checksum(self) -> Tensor:
        """Return a checksum of the weights on their device, which a flipped bit changes. Cost: 0.1 ms a million."""
        return self.checksums.sum_weights(self.weights)

    def measure(self, gradient: Tensor, *, has_pass: bool = False) -> dict[str, Scalar]:
        """Start the metrics of the next step along this mean gradient, so that the step need not wait for the device.

        What exists only after a step is reported one step late: `checksum` is that of the current weights, and the
        effective learning rate is the last step's. `copied` marks a replica that has not been stepped here.

        Args:
            gradient: The mean.
            has_pass: The step counts a pass of this member, so the checksums from before that pass are ready.
        """
        checksum = self.checksums.sum_weights(self.weights, may_reuse=has_pass)
        return {**self._measure_gradient(gradient), **self._unread, "checksum": checksum}

    def step(self, mean: MeanGradient, request: StepParams, stepper: Stepper, context: Context) -> dict[str, float]:
        """Clip the mean gradient and take one optimizer step, in place. Overwrites `mean`.

        Returns:
            The metrics of the kind "aggregate", and `checksum`. Each member computes the quorum's statistics on its
            own slice: the sums add up over the members, and `slice_norm2` weighs `effective_learning_rate`.
        Cost: One wait for the device, or none if `mean.measured` has the values of `measure`.
        Exact: The same update as the kind "aggregate" takes along the same mean.
        """
        flat = self.weights[PARAMETERS]
        shard = slice(len(flat) * request.rank // request.size, len(flat) * (request.rank + 1) // request.size)
        if PREVIOUS in self.parts:
            self._previous = dict(self.parts.pop(PREVIOUS))
            self._previous_slice = shard
        has_previous = request.keep_mean and shard == self._previous_slice
        self._previous = self._previous if has_previous else {}
        found = mean.measured or self._measure_gradient(mean.gradient)
        metrics = {name: value for name, value in found.items() if has_previous or name not in SUMMED}
        self._previous, self._previous_slice = {}, shard
        if request.keep_mean:
            self._previous = {"mean": mean.gradient[shard].clone(), "update": flat[shard].clone()}
        device = flat.device
        moved = {name: copy_to_device(new, device) for name, new in mean.buffers.items() if new.device != device}
        weights = {**self.weights, **mean.buffers, **moved}
        state, options, hook_metrics = update_flat_weights(
            weights,
            mean.gradient,
            self.parts["optimizer"],
            request,
            stepper,
            context,
            unused=mean.unused,
            resident=True,
            whole_norm2=request.mean_norm2,
        )
        trained = weights if request.ema is None and request.lawa is None else strip_frozen(weights)
        self.parts |= {"weights": weights, **average_weights(request, self.parts, trained, state, context)}
        if request.lawa is not None:
            versions = [*map(self.parts.pop, request.lawa), {name: tensor.clone() for name, tensor in trained.items()}]
            self.parts |= {f"kept.{number}": kept for number, kept in enumerate(versions[-request.keep :])}
        if request.keep_mean:
            torch.sub(flat[shard], self._previous["update"], out=self._previous["update"])
        if request.carries_previous:
            self.parts[PREVIOUS] = self._previous
        metrics |= {"learning_rate": options["lr"], "members": request.size}
        rates: dict[str, Scalar] = {}
        if request.keep_mean or request.measure_rate:
            gradient = self._previous.get("mean", mean.gradient[shard])
            rate = stepper.effective_learning_rate(gradient, state, shard.start)
            rates = {"slice_norm2": _start_norm2(gradient), "effective_learning_rate": rate}
        if mean.measured:
            metrics |= {**self._postpone(rates, mean.measured, float(options["lr"])), "unverified": 1.0}
        else:
            metrics |= {**rates, "checksum": self.checksum()}
        return read_scalars(metrics) | hook_metrics

    def _postpone(self, rates: Mapping[str, Scalar], measured: Mapping[str, float], lr: float) -> dict[str, float]:
        """Leave this step's rates for `measure`. Return the last step's effective rate, scaled to `lr`."""
        self._unread = {}
        if rates and lr:
            self._unread = {"slice_norm2": rates["slice_norm2"], "lr_ratio": rates["effective_learning_rate"] / lr}
        return {"effective_learning_rate": measured["lr_ratio"] * lr} if "lr_ratio" in measured else {}

    def _measure_gradient(self, gradient: Tensor) -> dict[str, Scalar]:
        metrics: dict[str, Scalar] = {"norm2": _start_norm2(gradient)}
        if self._previous:
            mean, update = gradient[self._previous_slice], self._previous["update"]
            change = self._previous["mean"] - mean
            metrics["change_norm2"] = _start_norm2(change)
            metrics |= {"step_norm2": _start_norm2(update), "step_dot_gradient": _start_dot(update, mean)}
        return metrics


def join_names(parts: Mapping[str, Tensors]) -> dict[str, Tensor]:
    """Return several values as one, with names "<part>/<name>"."""
    return {f"{part}/{name}": tensor for part, tensors in parts.items() for name, tensor in tensors.items()}


def strip_frozen(tensors: Tensors) -> dict[str, Tensor]:
    """Return a value, or the result of `join_names`, without its frozen parameters. Their hash stays."""
    return {key: tensor for key, tensor in tensors.items() if not key.split("/", 1)[-1].startswith(f"{FROZEN}.")}


def _copy_to(device: torch.device, key: str, tensor: Tensor) -> Tensor:
    """Copy a tensor to the device. Optimizer step counts and frozen parameters stay on the CPU."""
    on_cpu = key.partition("/")[2].startswith("frozen") or (key.startswith("optimizer/") and not tensor.dim())
    return tensor.to("cpu" if on_cpu else device, copy=True)


def dot(first: Tensor, other: Tensor) -> float:
    """Return the dot product, computed on the device with one synchronization. Partial sums are at least float32."""
    return float(_start_dot(first, other))


def _start_norm2(flat: Tensor) -> Scalar:
    return squared_norm(flat, rough=True) if flat.is_cpu else _start_dot(flat, flat)


def _start_dot(first: Tensor, other: Tensor) -> Tensor:
    dtype = torch.promote_types(first.dtype, torch.float32)
    chunk = CHUNK if first.is_cpu else DEVICE_CHUNK
    pairs = zip(first.split(chunk), other.split(chunk), strict=True)
    return torch.stack([torch.dot(left.to(dtype), right.to(dtype)) for left, right in pairs]).double().sum()


def export(replica: Replica, params: Mapping[str, Json]) -> dict[str, Tensors]:
    """Return the outputs that `params` ask for, not copied: "parts" by name, or a "shard" [number, count]."""
    if "shard" in params:
        return {"shard": replica.shard(*msgspec.convert(params["shard"], tuple[int, int]))}
    return {name: replica.get_part(name) for name in msgspec.convert(params["parts"], list[str])}


def _to_outputs(replica: Replica) -> Mapping[str, Tensors]:
    others = {name: part for name, part in replica.parts.items() if name != "weights"}
    return {WEIGHTS: copy_to_host(replica.weights), STATE: copy_to_host(join_names(others))}


def _from_inputs(inputs: Mapping[str, Tensors], device: torch.device) -> Replica:
    tensors = {**join_names({"weights": inputs["weights"]}), **inputs["state"]}
    return Replica.from_tensors({name: _copy_to(device, name, tensor) for name, tensor in tensors.items()})


def load_replica(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Make a replica; see `Replica.load`."""
    return _to_outputs(Replica.load(inputs, torch.device("cpu"))), {}


def step_replica(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Average the inputs "gradient.<position>" as an all-reduce does, and step the replica "weights" and "state"."""
    request, replica = msgspec.convert(params, StepParams), _from_inputs(inputs, context.device)
    values = [dict(inputs[f"gradient.{position}"]) for position in range(len(request.samples))]
    cuts = {offset for value in values if CUTS in value for offset in value.pop(CUTS).tolist()}
    layout = context.model(request.model).layout
    if cuts:
        bounds = sorted(cuts.union(accumulate((piece.size for piece in layout.pieces), initial=0)))
        pieces = (ParameterSlice("", (end - start,), end - start, (1,)) for start, end in pairwise(bounds))
        layout = replace(layout, pieces=tuple(pieces))
    own = {position: LocalGradient(len(layout.pieces)) for position in range(len(values))}
    for position, gradient in own.items():
        gradient.finish_from(layout, values[position])
    mean = average(layout, replica.weights, own, request.loss_weights, request.samples, Group(context.device))
    stepper = context.stepper(request.model, request.optimizer)
    metrics = replica.step(mean, request, stepper, context)
    stepper.unbind()
    return _to_outputs(replica), metrics


def export_replica(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Turn parts of the replica "weights" and "state" into ordinary values, and the inputs "inner.<n>" too."""
    inner = {name: value for name, value in inputs.items() if name.startswith("inner.")}
    return {**export(_from_inputs(inputs, torch.device("cpu")), params), **inner}, {}


def do_nothing(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Stand in for the work by which members connect and move tensors: in one process there is none to do."""
    return {}, {}
