"""What balancing needs to know about each library that averages gradients."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.own_loop.backup_workers import BackupWorkers
from ripieno.orchestrator.own_loop.balancing.rank_exchange import Exchange, StoreExchange
from ripieno.orchestrator.own_loop.balancing.rank_layout import Links
from ripieno.orchestrator.own_loop.balancing.step_clock import StepClock


class Backend:
    """A plain module, possibly tensor-parallel, whose script averages the gradients after a step's passes.

    Attributes:
        allows_empty: A rank need not run a pass to take part in a step.
        weight_scale: The factor by which the library itself divides each loss.
    """

    allows_empty = False
    weight_scale = 1.0

    def __init__(self, model: nn.Module) -> None:
        self.model = model

    def create_exchange(self) -> Exchange:
        return StoreExchange()

    def find_device(self) -> torch.device:
        """Return the device that computes. Sharded parameters may be offloaded from it."""
        for mesh, _ in _list_meshes(self.model):
            return torch.device(mesh.device_type)
        return next(self.model.parameters(), torch.empty(0)).device

    def find_links(self) -> Links:
        """Return the ranks that share this one's batches, and those that must run as many passes."""
        meshes = {mesh for mesh, _ in _list_meshes(self.model)}
        return Links(frozenset(rank for mesh in meshes for rank in _list_mesh_ranks(mesh, range(mesh.ndim))))

    def attach(self, clock: StepClock) -> AbstractContextManager[None]:
        """Prepare the model for an epoch, and tell the clock what to measure."""
        return clock.watch_gradients(list(self.model.parameters()), lambda: None)

    def run_pass(self, *, is_last: bool) -> AbstractContextManager[None]:
        """Enclose a forward and backward pass. Only the last of a step may wait for ranks that are not linked."""
        return nullcontext()


class LoneBackend(Backend):
    """`BackupWorkers` in a single process, which only counts the steps. With peers, `BackupEpochs` runs it."""

    model: BackupWorkers

    def run_pass(self, *, is_last: bool) -> AbstractContextManager[None]:
        return nullcontext() if is_last else self.model.no_sync()


class DdpBackend(Backend):
    """DDP broadcasts buffers and rebuilds buckets in a step's first pass, which every rank has."""

    def __init__(self, model: nn.Module, wrappers: Sequence[DistributedDataParallel]) -> None:
        super().__init__(model)
        self._wrappers = wrappers
        self._is_static = any(wrapper.static_graph for wrapper in wrappers)  # which does not work with `no_sync`
        self._must_sync = False
        for wrapper in wrappers:
            if (size := dist.get_world_size(wrapper.process_group)) != dist.get_world_size():
                raise LoopError(
                    f"DDP's process group has {size} of {dist.get_world_size()} ranks, as in a pipeline, so `balance` "
                    "cannot tell which ranks share a batch. Use DDP on all ranks, or FSDP2 with a device mesh."
                )

    def find_links(self) -> Links:
        return Links(same_passes=_list_all_ranks()) if self._is_static else Links()

    def attach(self, clock: StepClock) -> AbstractContextManager[None]:
        return clock.watch_gradients(list(self.model.parameters()), self._check_sync)

    @contextmanager
    def run_pass(self, *, is_last: bool) -> Iterator[None]:
        self._must_sync = is_last
        with ExitStack() as stack:
            for wrapper in () if is_last or self._is_static else self._wrappers:
                stack.enter_context(wrapper.no_sync())
            yield

    def _check_sync(self) -> None:
        if self._must_sync and not all(wrapper.require_backward_grad_sync for wrapper in self._wrappers):
            raise LoopError("a step's last pass runs under the script's `no_sync`. Remove it; `balance` calls it.")


class FsdpBackend(Backend):
    """FSDP2. The ranks that shard one copy are in lockstep, and HSDP's copies meet only in the last pass."""

    def __init__(self, model: nn.Module, units: Sequence[Any]) -> None:
        super().__init__(model)
        self._units = units
        self._is_hybrid = False

    def find_links(self) -> Links:
        for unit in self._units:
            unit.reshard()  # an evaluation leaves whole parameters, which have no mesh
        same_batches: set[int] = set()
        same_passes: set[int] = set()
        for mesh, placements in _list_meshes(self.model):
            shard = int(mesh.ndim > 1 and placements[0].is_replicate())  # the order is replicas, shards, tensor
            self._is_hybrid |= bool(shard)
            same_passes.update(_list_mesh_ranks(mesh, [shard]))
            same_batches.update(_list_mesh_ranks(mesh, range(shard + 1, mesh.ndim)))
        return Links(frozenset(same_batches), frozenset(same_passes))

    def attach(self, clock: StepClock) -> AbstractContextManager[None]:
        return clock.watch_forward(_select_innermost(self._units))

    @contextmanager
    def run_pass(self, *, is_last: bool) -> Iterator[None]:
        units = self._units if self._is_hybrid and not is_last else ()
        for unit in units:
            unit.set_requires_all_reduce(False, recurse=False)
        try:
            yield
        finally:
            for unit in units:
                unit.set_requires_all_reduce(True, recurse=False)


class DeepSpeedBackend(Backend):
    """ZeRO. From stage 2 on, every pass reduces its gradients, so all ranks are in lockstep."""

    def __init__(self, model: nn.Module, engine: Any, accumulate: int) -> None:
        super().__init__(model)
        self._engine = engine
        self.weight_scale = engine.gradient_accumulation_steps()
        if engine.pipeline_parallelism or engine.has_moe_layers or engine.dp_world_size != dist.get_world_size():
            raise LoopError("`balance` supports DeepSpeed's ZeRO, but not its pipeline, tensor or expert parallelism.")
        if not engine.managed_gradient_accumulation():
            raise LoopError("`balance` needs DeepSpeed's default, managed_gradient_accumulation: true.")
        if self.weight_scale != accumulate:
            raise LoopError(
                f"accumulate is {accumulate}, but DeepSpeed's gradient_accumulation_steps is {self.weight_scale}. "
                "Make them equal."
            )

    def find_device(self) -> torch.device:
        return torch.device(self._engine.device)

    def find_links(self) -> Links:
        return Links(same_passes=_list_all_ranks()) if self._engine.zero_optimization_stage() >= 2 else Links()

    @contextmanager
    def attach(self, clock: StepClock) -> Iterator[None]:
        units = [self._engine.module]
        if self._engine.zero_optimization_stage() == 3:
            units = _select_innermost([unit for unit in units[0].modules() if list(unit.parameters(recurse=False))])
        try:
            with clock.watch_forward(units):
                yield
        finally:
            self._engine.set_gradient_accumulation_boundary(None)

    def run_pass(self, *, is_last: bool) -> AbstractContextManager[None]:
        self._engine.set_gradient_accumulation_boundary(is_last)
        return nullcontext()


def select_backend(model: nn.Module, accumulate: int) -> Backend:
    """Return the back end for the wrappers in a model. Raises LoopError if there is none."""
    if not isinstance(model, nn.Module):
        raise LoopError(
            f"`balance` needs the module that the loop calls, but got {type(model).__name__}. Pipeline schedules and "
            "lists of stages are not supported."
        )
    wrappers: dict[str, list[Any]] = {}
    for module in model.modules():
        if kind := name_wrapper(module):
            wrappers.setdefault(kind, []).append(module)
    match sorted(wrappers):
        case []:
            return Backend(model)
        case ["BackupWorkers"] if isinstance(model, BackupWorkers):
            return LoneBackend(model)
        case ["DDP"]:
            return DdpBackend(model, wrappers["DDP"])
        case ["FSDP2"]:
            return FsdpBackend(model, wrappers["FSDP2"])
        case ["DeepSpeed"]:
            return DeepSpeedBackend(model, wrappers["DeepSpeed"][0], accumulate)
        case ["BackupWorkers"]:
            raise LoopError("the model has BackupWorkers inside another module. Pass that wrapper itself to `balance`.")
    raise LoopError(
        f"`balance` does not support a model with {' and '.join(sorted(wrappers))}. Use one of "
        "DistributedDataParallel, `fully_shard` and DeepSpeed."
    )


def name_wrapper(module: nn.Module) -> str:
    """Return the library that averages this module's gradients, or an empty string."""
    kinds = {
        "BackupWorkers": BackupWorkers,
        "DDP": DistributedDataParallel,
        "FSDP1": _find_class("torch.distributed.fsdp", "FullyShardedDataParallel"),
        "FSDP2": _find_class("torch.distributed.fsdp", "FSDPModule"),
        "DeepSpeed": _find_class("deepspeed", "DeepSpeedEngine"),
    }
    other = "`replicate`" if hasattr(type(module), "set_requires_gradient_sync") else ""
    return next((name for name, kind in kinds.items() if isinstance(module, kind)), other)


def _find_class(module: str, name: str) -> Any:
    """Return a class for `isinstance` without importing its module: a script that uses it has done so."""
    return getattr(sys.modules.get(module), name, ())


def _list_all_ranks() -> frozenset[int]:
    return frozenset(range(dist.get_world_size()))


def _list_meshes(model: nn.Module) -> set[tuple[Any, Any]]:
    kind = _find_class("torch.distributed.tensor", "DTensor")
    parameters: list[Any] = list(model.parameters())
    return {(tensor.device_mesh, tensor.placements) for tensor in parameters if isinstance(tensor, kind)}


def _list_mesh_ranks(mesh: Any, dimensions: Sequence[int]) -> list[int]:
    return [rank for dimension in dimensions for rank in dist.get_process_group_ranks(mesh.get_group(dimension))]


def _select_innermost(units: Sequence[nn.Module]) -> list[nn.Module]:
    """Leave out the units that contain others, since they also wait for those weights."""
    known = set(units)
    return [unit for unit in units if known.isdisjoint(list(unit.modules())[1:])]
