"""Optimizer steps with the run's hooks: `sparse`, then `Task.after_step`, then `watch`.

The hooks' memory is stored with the optimizer's state under the prefix "hook.". Whatever saves, moves or recomputes
that state therefore does the same for the memory.
"""

from __future__ import annotations

from abc import ABCMeta
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache
from types import MappingProxyType
from typing import Any, Generic

import torch
from torch import Tensor, nn, optim

from ripieno.trainers.errors import HookInvalid
from ripieno.trainers.hooks.dynamic_sparse_training import DynamicSparsity, LocalSparsity
from ripieno.trainers.hooks.layer_statistics_logging import LayerWatch
from ripieno.trainers.hooks.task_hooks import (
    call_after_step,
    call_initialise,
    iter_first_epoch,
    store_weights,
)
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.models.trainable_parameters import is_aligned
from ripieno.trainers.optimizing.functional_optimizer import view_parameter_state
from ripieno.trainers.optimizing.optimizer_construction import list_members
from ripieno.trainers.tasks.after_step_context import Step
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.task_base_class import Task
from ripieno.trainers.tensors.device_transfer import Scalar, copy_to_device, read_scalars
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.training_step import SCALER, TrainedModel
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

HOOK = "hook."
COUNT, TASK = "count", "task."
"""Within the memory: the number of steps so far, and the prefix of `Step.memory`. Other scalars stay on the CPU."""

LOAD = "_ripieno_load"


def has_step_hooks(task: Task) -> bool:
    options = task._compute.hooks
    return options.sparse is not None or options.watch is not None or task._defines_hook("after_step")


def strip_memory(state: Tensors) -> Tensors:
    """Return the optimizer's own part of a stored state."""
    if HOOK + COUNT not in state and SCALER not in state:
        return state
    return {name: tensor for name, tensor in state.items() if not name.startswith(HOOK)}


def initialize_weights(arguments: Mapping[str, Any], weights: Tensors, split: Split, context: Context) -> Tensors:
    """Apply `Task.initialise` with batches of `split`, and the first masks, to a run's initial weights."""
    if context.task._defines_hook("initialise"):
        model = context.find_model_with_base(arguments) or context.new_model(arguments)
        weights = call_initialise(model, weights, iter_first_epoch(context, split), context)
    if (sparse := context.task._compute.hooks.sparse) is not None:
        layout = context.model(arguments).layout
        DynamicSparsity(sparse, layout, context.seed, {}).ensure_masks(list(layout.views(weights[PARAMETERS])))
    return weights


class _Hooks:
    """The memory and the order of the hooks. Subclasses provide the model and the optimizer's state."""

    def __init__(self, model: TrainedModel, context: Context, memory: dict[str, Tensor], local: bool) -> None:
        self._model, self._context, self._memory, self._local = model, context, memory, local
        self._has_task_hook, options = context.task._defines_hook("after_step"), context.task._compute.hooks
        self._sparse = self._watch = None
        if options.sparse is not None and not local:
            self._sparse = DynamicSparsity(options.sparse, model.layout, context.seed, memory)
        if options.watch is not None and not local:
            self._watch = LayerWatch(options.watch, model.layout, memory)
        self._number = int(memory[COUNT]) if COUNT in memory else 0

    def _get_weights(self) -> Sequence[Tensor]:
        raise NotImplementedError

    def _get_gradients(self) -> Sequence[Tensor | None]:
        raise NotImplementedError

    def _get_state(self, number: int) -> Mapping[str, Tensor]:
        raise NotImplementedError

    def _call_task(self, progress: float, learning_rate: float) -> dict[str, Scalar]:
        raise NotImplementedError

    def before_step(self, progress: float) -> None:
        self._number += 1
        if self._sparse is not None:
            self._sparse.ensure_masks(self._get_weights())
        if self._watch is not None:
            self._watch.before_step(self._get_weights(), self._number, progress)

    def _after_step(self, progress: float, learning_rate: float) -> dict[str, Scalar]:
        metrics: dict[str, Scalar] = {}
        if self._sparse is not None:
            weights = self._get_weights()
            self._sparse.apply_masks(weights)
            metrics |= self._sparse.update_masks(
                weights, self._get_gradients(), self._get_state, self._number, progress
            )
        if self._has_task_hook:
            metrics |= self._call_task(progress, learning_rate)
            if self._sparse is not None:
                self._sparse.apply_masks(self._get_weights())
        if self._watch is not None:
            metrics |= self._watch.measure(self._get_weights(), self._get_gradients())
        return metrics

    def _call_with_memory(
        self, progress: float, learning_rate: float, get_state: Callable[[int], Mapping[str, Tensor]]
    ) -> dict[str, Scalar]:
        """Call the task with the memory as it would be after a resume: sorted, on the device and sharing nothing."""

        def state(parameter: nn.Parameter) -> Mapping[str, Tensor]:
            number = next((number for number, trained in self._model.trained.items() if trained is parameter), None)
            if number is None:
                raise HookInvalid(
                    "Task.after_step",
                    "called step.state() with a tensor that is not a trainable parameter. Pass the parameter itself, "
                    "not a copy or its .data",
                )
            return MappingProxyType({key: t if t.dim() else t.clone() for key, t in get_state(number).items()})

        memory, device = self._memory, self._context.device
        names = sorted(name for name in memory if name.startswith(TASK))
        given = {name.removeprefix(TASK): _place(memory.pop(name), device) for name in names}
        addresses = {name: tensor.data_ptr() for name, tensor in given.items()}
        step = Step(self._number, progress, dict(given), learning_rate, self._local, state)
        metrics = call_after_step(self._model.module, step, self._context)
        for name, tensor in step.memory.items():
            same = tensor is given.get(name) and tensor.data_ptr() == addresses[name] and tensor.is_contiguous()
            memory[TASK + name] = tensor if same else tensor.detach().clone(memory_format=torch.contiguous_format)
        return metrics

    def _export_memory(self) -> dict[str, Tensor]:
        self._memory[COUNT] = torch.scalar_tensor(self._number, dtype=torch.int64)
        return {HOOK + name: self._memory[name] for name in sorted(self._memory)}


class LoopHooks(_Hooks):
    """The hooks of a training loop with a torch optimizer, on a model whose weights are loaded.

    Args:
        state: The stored state to continue from. Not modified.
        local: The steps are local ones, which an outer step follows.

    Attributes:
        metrics: The latest value of each of the hooks' metrics.
    """

    def __init__(self, model: TrainedModel, context: Context, state: Tensors, *, local: bool) -> None:
        memory = {
            name.removeprefix(HOOK): copy_to_device(tensor, context.device if tensor.dim() else tensor.device)
            for name, tensor in state.items()
            if name.startswith(HOOK)
        }
        super().__init__(model, context, memory, local)
        sparse = context.task._compute.hooks.sparse
        self._withheld = LocalSparsity(sparse, model.layout, self._get_weights()) if sparse and local else None
        self._active = has_step_hooks(context.task)
        self._optimizer: optim.Optimizer | None = None
        self.metrics: dict[str, Scalar] = {}

    def after_step(self, optimizer: optim.Optimizer, progress: float) -> None:
        """Run the hooks that follow the optimizer's step."""
        if not self._active:
            return
        self._optimizer = optimizer
        if self._withheld is not None:
            self._withheld.apply_masks(self._get_weights())
        self.metrics |= self._after_step(progress, float(optimizer.param_groups[0].get("lr") or 0.0))

    def finish(self) -> dict[str, Tensor]:
        """End the loop, before the weights are read. Return the memory to store with the optimizer's state."""
        if self._withheld is not None:
            self._withheld.release_updates(self._get_weights())
        return self._export_memory() if self._active else {}

    def _get_weights(self) -> Sequence[Tensor]:
        return [parameter.detach() for parameter in self._model.trained.values()]

    def _get_gradients(self) -> Sequence[Tensor | None]:
        return [parameter.grad for parameter in self._model.trained.values()]

    def _get_state(self, number: int) -> Mapping[str, Tensor]:
        assert self._optimizer is not None
        parameter = self._model.trained[number]
        states = (member.state.get(parameter, {}) for member in list_members(self._optimizer))
        return {key: value for state in states for key, value in state.items() if isinstance(value, Tensor)}

    def _call_task(self, progress: float, learning_rate: float) -> dict[str, Scalar]:
        metrics = self._call_with_memory(progress, learning_rate, self._get_state)
        if not self._model.module.training:
            self._model.module.train()
        return {name: value.clone() if isinstance(value, Tensor) else value for name, value in metrics.items()}


@dataclass(frozen=True, slots=True)
class FlatStep:
    """One step on flat weights.

    Attributes:
        model: The arguments of `Task.model`.
        optimizer: The optimizer's settings, or None if the step has no optimizer.
        weights: The parameters before the step, and the new buffers. The step and the hooks overwrite them.
        gradient: The flat gradient.
        unused: Indices of the parameters without a gradient.
        resident: The weights and the state are a replica's. The model may share their memory.
    """

    model: Mapping[str, Any]
    optimizer: Mapping[str, Any] | None
    weights: Tensors
    gradient: Tensor
    progress: float
    learning_rate: float
    unused: frozenset[int] = frozenset()
    resident: bool = False


def step_with_hooks(
    step: FlatStep,
    take: Callable[[Tensors, Tensors | None], Tensors],
    state: Tensors,
    out: Tensors | None,
    context: Context,
) -> tuple[Tensors, dict[str, float]]:
    """Take a step with the hooks, and return the new state and the hooks' metrics.

    Args:
        take: Steps `step.weights`, given the optimizer's part of `state` and of `out`, and returns the new state.
        state: The stored state. Not modified, unless `out` shares its memory.
        out: Output tensors shaped like `state`, or None. They are returned if the new state fits them.
    Raises:
        HookInvalid: Errors of the user's hook pass through.
    Cost: 40 µs, and a copy of the memory. A hook that uses the model adds two copies of the weights, unless resident.
    """
    optimizer_out = out and strip_memory(out)
    if not has_step_hooks(context.task):
        return take(strip_memory(state), optimizer_out), {}
    memory = {
        name.removeprefix(HOOK): tensor if step.resident else tensor.clone()
        for name, tensor in state.items()
        if name.startswith(HOOK)
    }
    new, metrics = _FlatHooks(step, context, memory).run(lambda: take(strip_memory(state), optimizer_out))
    fits = out is not None and not step.resident and new.keys() == out.keys()
    if out is None or not fits or any((new[n].shape, new[n].dtype) != (out[n].shape, out[n].dtype) for n in out):
        return new, metrics
    for name, tensor in new.items():
        if tensor is not out[name]:
            out[name].copy_(tensor)
    return out, metrics


class _FlatHooks(_Hooks):
    _model: FlatModel

    def __init__(self, step: FlatStep, context: Context, memory: dict[str, Tensor]) -> None:
        super().__init__(context.model(step.model), context, memory, local=False)
        self._step, self._loaded = step, False
        self._state: Tensors = {}

    def run(self, take: Callable[[], Tensors]) -> tuple[Tensors, dict[str, float]]:
        self.before_step(self._step.progress)
        self._state = take()
        metrics = read_scalars(self._after_step(self._step.progress, self._step.learning_rate))
        device = self._step.gradient.device
        memory = {name: tensor.to(device if tensor.dim() else "cpu") for name, tensor in self._export_memory().items()}
        return {**self._state, **memory}, metrics

    def _get_weights(self) -> Sequence[Tensor]:
        return list(self._model.layout.views(self._step.weights[PARAMETERS]))

    def _get_gradients(self) -> Sequence[Tensor | None]:
        views = enumerate(self._model.layout.views(self._step.gradient))
        return [None if number in self._step.unused else view for number, view in views]

    def _get_state(self, number: int) -> Mapping[str, Tensor]:
        optimizer = self._step.optimizer
        return {} if optimizer is None else view_parameter_state(self._model.layout, optimizer, self._state, number)

    def _call_task(self, progress: float, learning_rate: float) -> dict[str, Scalar]:
        shared_state: dict[int, dict[str, Tensor]] = {}

        def lend_state(number: int) -> Mapping[str, Tensor]:
            if number not in shared_state:
                views = self._get_state(number).items()
                shared_state[number] = {
                    key: _place(tensor, self._context.device) if tensor.dim() else tensor for key, tensor in views
                }
            return shared_state[number]

        with load_on_first_use(self._model.module, self._load):
            metrics = self._call_with_memory(progress, learning_rate, lend_state)
        if self._loaded:
            store_weights(self._model, self._step.weights, "Task.after_step")
        for number, tensors in shared_state.items():
            for key, view in self._get_state(number).items():
                if view.data_ptr() != tensors[key].data_ptr():
                    view.copy_(tensors[key])
        return metrics

    def _load(self) -> None:
        model, self._loaded = self._model, True
        model.load(dict(self._step.weights), share=self._step.resident)
        for piece, parameter, view in zip(
            model.layout.pieces, model.trained.values(), self._get_gradients(), strict=True
        ):
            parameter.grad = None if view is None else piece.restride(_place(view, parameter.device))


def _place(tensor: Tensor, device: torch.device) -> Tensor:
    """Return the tensor, or a copy if it is not stored as a new tensor on the device would be."""
    return tensor if tensor.device.type == device.type and is_aligned(tensor) else copy_to_device(tensor, device)


@contextmanager
def load_on_first_use(module: nn.Module, load: Callable[[], None]) -> Iterator[None]:
    """Call `load` before the first access to any attribute of the module inside the block.

    A hook thus pays for the copy only if it uses the model. Until then the module has a subclass, as in
    `torch.nn.utils.parametrize`.
    """
    kind: type = type(module)
    if (waiting := _make_waiting_class(kind)) is None:
        load()
        yield
        return
    attributes = vars(module)
    attributes[LOAD] = load
    object.__setattr__(module, "__class__", waiting)
    try:
        yield
    finally:
        if attributes.pop(LOAD, None) is not None:
            object.__setattr__(module, "__class__", kind)


@lru_cache(maxsize=4)
def _make_waiting_class(kind: type) -> type | None:
    """Return the subclass, or None if making one would run the user's code."""
    bases = set(kind.__mro__) - {object, Generic}
    if type(kind) not in (type, ABCMeta) or any("__init_subclass__" in vars(base) for base in bases):
        return None

    def get_attribute(module: nn.Module, name: str) -> Any:
        object.__setattr__(module, "__class__", kind)
        vars(module).pop(LOAD)()
        return getattr(module, name)

    return type(kind.__name__, (kind,), {"__getattribute__": get_attribute, "__slots__": ()})
