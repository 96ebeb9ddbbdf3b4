"""A gang's distributed model, built once and reused across work items."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from copy import copy
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from msgspec import structs
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from ripieno._shared.warning_kinds import Warn
from ripieno.trainers.distributed.backend_config import TrainerSettings
from ripieno.trainers.distributed.backend_interface import Backend
from ripieno.trainers.distributed.ddp_and_fsdp import build_ddp_backend, build_fsdp_backend
from ripieno.trainers.distributed.deepspeed_zero import ZeroBackend
from ripieno.trainers.distributed.model_with_loss import LossModule
from ripieno.trainers.distributed.rank_collectives import Ranks
from ripieno.trainers.distributed.rank_control_flow_check import Lockstep, require_shardable
from ripieno.trainers.errors import ModelUnsupported
from ripieno.trainers.models.meta_device_model import build_on_meta
from ripieno.trainers.models.model_construction import build_model
from ripieno.trainers.models.sharded_model_metadata import build_on_disk
from ripieno.trainers.rng_seeding import seed_shared_rngs
from ripieno.trainers.tasks.task_base_class import Task
from ripieno.trainers.tensors.allocator_tuning import release_freed_memory
from ripieno.trainers.tensors.safetensors_encoding import Tensors, fingerprint
from ripieno.trainers.training.worker_context import Context, SingleItemCache
from ripieno.trainers.weights.flat_parameter_layout import (
    BUFFER,
    PARAMETERS,
    Layout,
    hash_frozen,
    select_frozen_overrides,
)
from ripieno.trainers.weights.parameter_and_buffer_lookup import EXTRA, iter_slots
from ripieno.trainers.weights.quantized_parameters import list_quantized_parts, move_quantized, unregister_quantized

BACKENDS: Mapping[str, Callable[[LossModule, Layout, TrainerSettings, Ranks], Backend]] = {
    "ddp": build_ddp_backend,
    "deepspeed": ZeroBackend,
    "fsdp": build_fsdp_backend,
}

PLACEHOLDER_STD = 0.02
"""Scale of the random values that trainable parameters have until weights are loaded. The warm-up step uses them."""


class GangModel:
    """A module distributed over all ranks. All methods are collective.

    Args:
        frozen: Values that replace the frozen parameters from Task.model.
        build_whole: Required if `module` has meta parameters. Rank 0 calls it if the model has frozen parameters.
    Attributes:
        layout: Layout of the unsharded model, as on a single-process worker but without frozen values.
        module: The module that the task built.
        loss_module: The wrapper for evaluation passes, which run in the module's own precision.
    Raises:
        ModelUnsupported: See `Layout.from_module`.
        OptimizerInvalid: The optimizer cannot be built.
    """

    def __init__(
        self,
        module: nn.Module,
        training: TrainerSettings,
        ranks: Ranks,
        frozen: Tensors,
        build_whole: Callable[[], nn.Module] | None = None,
    ) -> None:
        require_shardable(module, training)
        self.module, self._ranks = module, ranks
        self._places = {slot.name: slot for slot in iter_slots(module)}
        layout = Layout.from_module(module, values=False)
        unsharded = _get_frozen(module, layout)
        if build_whole is None or not unsharded:
            known_hash, loader = hash_frozen(unsharded), ParameterLoader(ranks, {}, {})
            module.load_state_dict(frozen, strict=False)
        else:
            values = _get_frozen(build_whole(), layout) if ranks.rank == 0 else {}
            known_hash = ranks.broadcast_object(hash_frozen(values))
            values.update(frozen)
            loader = ParameterLoader(ranks, unsharded, values)
        del unsharded  # so that each whole parameter is freed when it has been sharded
        self.layout = replace(layout, known_hash=known_hash)
        move_quantized(module, ranks.device)
        unregister_quantized(module)  # no backend can shard them, so every rank keeps them whole
        self.loss_module = LossModule(module, self.layout, loader.load)
        self.engine = BACKENDS[training.engine](self.loss_module, self.layout, training, ranks)
        self.trained = dict(enumerate(self.loss_module.list_trainable()))
        self._lockstep = Lockstep(self.loss_module, training)

    def load(self, weights: Tensors) -> None:
        """Copy trainable parameters and buffers into the model, and switch to training mode.

        Raises:
            WeightsMismatch: The weights belong to another model.
        """
        self.layout.require_fits("weights", weights)
        self.engine.model.train()
        self.engine.allocate_weights()
        self.engine.shards.read(weights[PARAMETERS])
        self.load_buffers(weights)

    def load_buffers(self, weights: Tensors) -> None:
        for name, buffer in self.buffers():
            slot, value = self._places[name.removeprefix(BUFFER)], weights[name]
            if slot.key != EXTRA and (buffer.shape, buffer.dtype) == (value.shape, value.dtype):
                buffer.copy_(value)
            else:
                slot.put(value.to(self._ranks.device, copy=True))

    def require_lockstep(self) -> None:
        """Raise ModelUnsupported if the ranks' control flow differed. Call before returning any result."""
        deltas = torch.zeros(self._ranks.size, dtype=torch.float64)
        deltas[self._ranks.rank] = self._lockstep.pop_order_hash()
        if len(self._ranks.all_reduce_sum(deltas).unique()) > 1:
            raise ModelUnsupported(self._lockstep.problem)

    def buffers(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the current buffers, uncopied, under their names in a weights dictionary."""
        for name in self.layout.buffers:
            buffer = self._places[name].get()
            assert buffer is not None, f"{name} is gone"
            yield BUFFER + name, buffer.detach()


@dataclass(frozen=True, slots=True)
class Gang:
    """The state that a rank keeps between work items."""

    ranks: Ranks
    _models: SingleItemCache[GangModel] = field(default_factory=SingleItemCache)

    def model(
        self, arguments: Mapping[str, Any], training: TrainerSettings, context: Context, weights: Tensors
    ) -> GangModel:
        """Return the cached model, rebuilding it if the arguments, settings or frozen `weights` differ.

        Cost: 0.5 s per GB of frozen parameters that differ from those of Task.model.
        """
        frozen = {name.partition(".")[2]: tensor for name, tensor in select_frozen_overrides(weights).items()}
        if training.precision == "float16":
            training = structs.replace(training, precision="float32")  # or DeepSpeed would add its own loss scaler

        def build_whole(task: Task) -> nn.Module:
            with seed_shared_rngs(context.run_seed, torch.device("cpu")):
                return build_model(task, arguments)

        def make() -> GangModel:
            task, ranks, spare_task = context.task, self.ranks, copy(context.task)
            if not training.shards_weights:
                return GangModel(build_whole(task), training, ranks, frozen)
            built = build_on_meta(task, arguments, context.run_seed)
            if isinstance(built, str):
                if ranks.rank == 0:
                    Warn.SLOWER.log(
                        "Each process builds the whole model in host memory before sharding it, because %s. "
                        "The run continues, but needs more host memory.",
                        built,
                    )
                built = build_whole(task)
            on_meta = any(parameter.is_meta for parameter in built.parameters())
            build_values = partial(build_on_disk, spare_task, arguments, context.run_seed)
            return GangModel(built, training, ranks, frozen, build_values if on_meta else None)

        return self._models.get(repr((arguments, training, fingerprint(frozen))), make)


def _get_frozen(module: nn.Module, layout: Layout) -> dict[str, Tensor]:
    """Return the module's frozen parameters, uncopied."""
    tensors = {slot.name: slot.table[slot.key] for slot in iter_slots(module) if slot.is_parameter}
    tensors |= list_quantized_parts(module)
    return {name: tensors[name] for name in layout.frozen}


class ParameterLoader:
    """Allocates whole parameters on the rank's device, just before a backend shards them.

    Args:
        frozen: The frozen parameters that need values from rank 0, by name.
        values: On rank 0, their values. Each is removed when it has been sent.
    """

    def __init__(self, ranks: Ranks, frozen: dict[str, Tensor], values: dict[str, Tensor]) -> None:
        self._ranks, self._values = ranks, values
        self._names = {id(parameter): name for name, parameter in frozen.items()}

    def load(self, parameters: Iterable[nn.Parameter]) -> None:
        """Give values to those parameters that lack them, keeping their identity. Collective."""
        for parameter in parameters:
            if isinstance(parameter, DTensor):
                continue
            name = self._names.pop(id(parameter), None)
            if name is None and not parameter.is_meta:
                continue
            release_freed_memory()  # return the memory of the parameters already sharded
            value = torch.empty_like(parameter, device=self._ranks.device)
            if name is None:
                value.normal_(std=PLACEHOLDER_STD)
            else:
                if self._ranks.rank == 0:
                    value.copy_(self._values.pop(name).detach().reshape(value.shape))
                dist.broadcast(value.view(torch.uint8), 0)
            if parameter.is_meta:
                loaded = nn.Parameter(value, parameter.requires_grad)
                vars(loaded).update(vars(parameter))
                torch.utils.swap_tensors(parameter, loaded)
            else:
                parameter.data = value
