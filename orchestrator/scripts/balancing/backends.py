"""What balancing needs to know about each library that averages gradients."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any, NamedTuple
from zlib import crc32

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from ripieno._shared.private_names import get_private
from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.scripts.backup_workers import BackupWorkers
from ripieno.orchestrator.scripts.balancing.loop_options import Options
from ripieno.orchestrator.scripts.balancing.rank_layout import Links
from ripieno.orchestrator.scripts.balancing.step_clock import StepClock
from ripieno.orchestrator.scripts.balancing.step_division import Batch

_postponed: dict[nn.Module, bool] = {}  # the DDPs in a step's last forward pass, and whether a broadcast is due


class Work(NamedTuple):
    """A forward and backward pass on this rank.

    Attributes:
        weight: The factor of its loss.
        following: The passes that are planned after it in the step.
        is_plain: The step must run as it would without `balance`.
        is_taken_over: It was planned for a rank that has stalled or is lost.
    """

    batch: Batch
    weight: float
    following: int
    is_plain: bool
    is_taken_over: bool = False

    @property
    def is_last(self) -> bool:
        return not self.following


class Backend:
    """A plain module, possibly tensor-parallel, whose script averages the gradients after a step's passes.

    Attributes:
        is_sharded: Its collectives depend on the layers that a pass uses.
        defers_reduction: It adds up the flat gradients of a step's passes before it reduces them, as HSDP does.
        reduces_in_order: It lays out gradients in the order in which they are computed.
        overlaps_all_reduce: It sends several buckets of gradients while a step's last backward pass runs.
        weight_scale: The factor by which the library itself divides each loss.
    """

    is_sharded = False
    defers_reduction = False
    reduces_in_order = False
    overlaps_all_reduce = False
    weight_scale = 1.0

    def __init__(self, model: nn.Module) -> None:
        self.model = model

    def list_trained(self) -> list[nn.Parameter]:
        return [parameter for parameter in self.model.parameters() if parameter.requires_grad]

    def find_device(self) -> torch.device:
        """Return the device that computes. Sharded parameters may be offloaded from it."""
        for mesh, _ in _list_meshes(self.model):
            return torch.device(mesh.device_type)
        return next(self.model.parameters(), torch.empty(0)).device

    def find_links(self) -> Links:
        """Return the ranks that share this one's batches, and those that must run as many passes."""
        meshes = {mesh for mesh, _ in _list_meshes(self.model)}
        return Links(frozenset(rank for mesh in meshes for rank in _list_mesh_ranks(mesh, range(mesh.ndim))))

    def attach(self, clock: StepClock, on_backward: Callable[[], None]) -> AbstractContextManager[None]:
        """Prepare the model for an epoch, and tell the clock what to measure."""
        return clock.watch_gradients(list(self.model.parameters()), on_backward)

    def run_pass(self, work: Work) -> AbstractContextManager[None]:
        """Enclose a forward and backward pass. Only the last of a step may wait for ranks that are not linked."""
        return nullcontext()

    def note_backward(self) -> None:
        """Learn that a pass has begun its backward."""

    def watch_layers(
        self, on_unit: Callable[[int], None], on_gradient: Callable[[int], None]
    ) -> AbstractContextManager[None]:
        """Report the number of each sharded unit before it runs, and of each parameter that gets a gradient."""
        return nullcontext()


class BackupBackend(Backend):
    """`BackupWorkers`. All wrapped models take their steps together."""

    model: BackupWorkers

    def list_trained(self) -> list[nn.Parameter]:
        replica = self.model._replica
        parameters = super().list_trained() if replica is None else replica.tensors.parameters
        return [parameter for parameter in parameters if parameter.requires_grad]

    @contextmanager
    def run_pass(self, work: Work) -> Iterator[None]:
        self.model._hooks.set_syncs(work.is_last)  # that backward pass ends the step, unless there is more work
        try:
            yield
        finally:
            self.model._hooks.set_syncs(True)


class DdpBackend(Backend):
    """DDP broadcasts buffers and rebuilds buckets in a step's first pass, which every rank has.

    It would broadcast them again between the forward calls of the last pass, where waiting would count as computation.
    """

    def __init__(self, model: nn.Module, wrappers: Sequence[DistributedDataParallel]) -> None:
        super().__init__(model)
        self._wrappers = wrappers
        self._is_static = any(wrapper.static_graph for wrapper in wrappers)  # which does not work with `no_sync`
        self._must_sync = False
        size_bytes = sum(parameter.numel() * parameter.element_size() for parameter in self.list_trained())
        self.overlaps_all_reduce = not self._is_static and size_bytes > wrappers[0].bucket_bytes_cap
        for wrapper in wrappers:
            if (size := dist.get_world_size(wrapper.process_group)) != dist.get_world_size():
                raise LoopError(
                    f"DDP's process group has {size} of {dist.get_world_size()} ranks, as in a pipeline, so `balance` "
                    "cannot tell which ranks share a batch. Use DDP on all ranks, or FSDP2 with a device mesh."
                )

    def find_links(self) -> Links:
        return Links(same_passes=_list_all_ranks()) if self._is_static else Links()

    @contextmanager
    def attach(self, clock: StepClock, on_backward: Callable[[], None]) -> Iterator[None]:
        with super().attach(clock, on_backward), ExitStack() as hooks:
            for wrapper in self._wrappers:
                if next(wrapper.buffers(), None) is not None:
                    hooks.enter_context(wrapper.register_forward_hook(_postpone_broadcast))
            yield

    @contextmanager
    def run_pass(self, work: Work) -> Iterator[None]:
        self._must_sync = work.is_last
        with ExitStack() as stack:
            stack.callback(self._release_broadcasts)
            if work.is_last and not work.is_plain:
                _postponed.update(dict.fromkeys(self._wrappers, False))
            for wrapper in () if work.is_last or self._is_static else self._wrappers:
                stack.enter_context(wrapper.no_sync())
            yield

    def _release_broadcasts(self) -> None:
        for wrapper in self._wrappers:
            if _postponed.pop(wrapper, False):
                wrapper.require_forward_param_sync = True

    def note_backward(self) -> None:
        self._release_broadcasts()
        if self._must_sync and not all(wrapper.require_backward_grad_sync for wrapper in self._wrappers):
            raise LoopError("a step's last pass runs under the script's `no_sync`. Remove it; `balance` calls it.")


class FsdpBackend(Backend):
    """FSDP2. The ranks that shard one copy are in lockstep, and HSDP's copies meet only in the last pass."""

    is_sharded = True

    def __init__(self, model: nn.Module, units: Sequence[Any], *, no_sync: bool) -> None:
        super().__init__(model)
        self._units = units
        self._no_sync = no_sync
        self._on_gradient: Callable[[int], None] = lambda number: None

    def find_links(self) -> Links:
        for unit in self._units:
            unit.reshard()  # an evaluation leaves whole parameters, which have no mesh
        same_batches: set[int] = set()
        same_passes: set[int] = set()
        for mesh, placements in _list_meshes(self.model):
            shard = int(mesh.ndim > 1 and placements[0].is_replicate())  # the order is replicas, shards, tensor
            self.defers_reduction |= bool(shard) and not self._no_sync
            same_passes.update(_list_mesh_ranks(mesh, [shard]))
            same_batches.update(_list_mesh_ranks(mesh, range(shard + 1, mesh.ndim)))
        return Links(frozenset(same_batches), frozenset(same_passes))

    @contextmanager
    def attach(self, clock: StepClock, on_backward: Callable[[], None]) -> Iterator[None]:
        with clock.watch_forward(_select_innermost(self._units)), self._watch_gradients(on_backward):
            yield

    @contextmanager
    def watch_layers(self, on_unit: Callable[[int], None], on_gradient: Callable[[int], None]) -> Iterator[None]:
        self._on_gradient = on_gradient
        with ExitStack() as hooks:
            for number, unit in enumerate(self._units):
                hooks.enter_context(unit.register_forward_pre_hook(_report(on_unit, number), prepend=True))
            yield

    @contextmanager
    def run_pass(self, work: Work) -> Iterator[None]:
        switches = []
        if self._no_sync and not work.is_last:
            switches = [unit.set_requires_gradient_sync for unit in self._units]
        elif self.defers_reduction and not (work.is_last or work.is_plain):
            switches = [unit.set_requires_all_reduce for unit in self._units]
        with ExitStack() as stack:
            for switch in switches:
                switch(False, recurse=False)
                stack.callback(switch, True, recurse=False)
            yield

    @contextmanager
    def _watch_gradients(self, on_backward: Callable[[], None]) -> Iterator[None]:
        """Hook the unsharded parameters, which get the gradients. They appear when their unit first runs."""
        known = set(self.model.parameters())
        waiting = set(self._units)
        names = {module: name for name, module in self.model.named_modules()}

        def report(number: int | None, _: object) -> None:
            on_backward()
            if number is not None:
                self._on_gradient(number)

        def hook_parameters(unit: nn.Module, _: object) -> None:
            if unit not in waiting:
                return
            waiting.remove(unit)
            for name, parameter in unit.named_parameters(names[unit]):
                if parameter.requires_grad and parameter not in known:
                    known.add(parameter)
                    number = None if _reduces_unused(unit) else crc32(name.encode())
                    hooks.enter_context(parameter.register_hook(partial(report, number)))

        with ExitStack() as hooks:
            for unit in self._units:
                hooks.enter_context(unit.register_forward_pre_hook(torch.compiler.disable(hook_parameters)))
            yield


class DeepSpeedBackend(Backend):
    """ZeRO. From stage 2 on, every pass reduces its gradients, so all ranks are in lockstep."""

    reduces_in_order = True

    def __init__(self, model: nn.Module, engine: Any, accumulate: int) -> None:
        super().__init__(model)
        self._engine = engine
        self.is_sharded = engine.zero_optimization_stage() >= 2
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
        return Links(same_passes=_list_all_ranks()) if self.is_sharded else Links()

    @contextmanager
    def attach(self, clock: StepClock, on_backward: Callable[[], None]) -> Iterator[None]:
        engine = self._engine
        earlier = engine.micro_steps - engine.global_steps * self.weight_scale
        try:
            with clock.watch_forward(_select_innermost(self._list_units())), ExitStack() as hooks:
                for parameter in self.list_trained():
                    hooks.enter_context(parameter.register_hook(lambda _: on_backward()))
                yield
        finally:
            engine.set_gradient_accumulation_boundary(None)
            engine.micro_steps = earlier + engine.global_steps * self.weight_scale  # a plain loop goes by this count

    @contextmanager
    def watch_layers(self, on_unit: Callable[[int], None], on_gradient: Callable[[int], None]) -> Iterator[None]:
        units = self._list_units()
        with ExitStack() as hooks:
            for number, unit in enumerate(units):
                hooks.enter_context(unit.register_forward_pre_hook(_report(on_unit, number), prepend=True))
            for number, parameter in enumerate(self.list_trained(), len(units)):
                hooks.enter_context(parameter.register_hook(_report(on_gradient, number)))
            yield

    def _list_units(self) -> list[nn.Module]:
        """Return the modules that wait for their weights."""
        if self._engine.zero_optimization_stage() < 3:
            return [self._engine.module]
        return [unit for unit in self._engine.module.modules() if list(unit.parameters(recurse=False))]

    def run_pass(self, work: Work) -> AbstractContextManager[None]:
        self._engine.set_gradient_accumulation_boundary(work.is_last)
        return nullcontext()


def select_backend(model: nn.Module, options: Options) -> Backend:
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
    if options.no_sync and "FSDP2" not in wrappers:
        raise LoopError("no_sync=True applies only to FSDP2. Remove it; DDP synchronizes once per step anyway.")
    match sorted(wrappers):
        case []:
            return Backend(model)
        case ["BackupWorkers"] if isinstance(model, BackupWorkers):
            return BackupBackend(model)
        case ["DDP"]:
            return DdpBackend(model, wrappers["DDP"])
        case ["FSDP2"]:
            return FsdpBackend(model, wrappers["FSDP2"], no_sync=options.no_sync)
        case ["DeepSpeed"]:
            return DeepSpeedBackend(model, wrappers["DeepSpeed"][0], options.accumulate)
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


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _postpone_broadcast(wrapper: DistributedDataParallel, *_: object) -> None:
    """A hook without state, so that the script can still copy or pickle its model."""
    if wrapper in _postponed:
        _postponed[wrapper] = wrapper.require_forward_param_sync
        wrapper.require_forward_param_sync = False


def _report(listener: Callable[[int], None], number: int) -> Any:
    """Return a hook that calls the listener."""
    return torch.compiler.disable(lambda *_: listener(number))


def _reduces_unused(unit: Any) -> bool:
    """Return whether the script has made an FSDP2 unit reduce zeros for the gradients that a pass leaves out."""
    if not hasattr(unit, "set_reduce_scatter_unused_params"):  # an older PyTorch
        return False
    groups = get_private(get_private(unit, "_get_fsdp_state")(), "_fsdp_param_groups")
    return all(get_private(group, "reduce_scatter_unused_params") for group in groups)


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
