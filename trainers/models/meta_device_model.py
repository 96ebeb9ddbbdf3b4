"""Construction of a task's model with its large parameters on the meta device, where they take no memory.

Only parameters are moved there, each as it is registered. Buffers and other attributes are built as usual, because no
weights value would restore them. `Task.model` is arbitrary code, so the result is checked before it is used.
"""

from __future__ import annotations

import gc
import os
import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import numpy
import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves
from torch.utils.weak import WeakIdKeyDictionary

from ripieno.trainers.data.batch_collation import CPU
from ripieno.trainers.models.model_construction import build_model
from ripieno.trainers.rng_seeding import seed_shared_rngs
from ripieno.trainers.tasks.task_base_class import Task
from ripieno.trainers.tensors.safetensors_encoding import same_bits
from ripieno.trainers.weights.quantized_parameters import is_quantized

REAL_BYTES = 16 << 20
"""Parameters are built as usual up to this total, so that small models never depend on the meta device."""

MIN_META_ELEMENTS = 1 << 14
"""Smaller parameters, such as biases and the scales of norms, are always built as usual."""


def build_on_meta(task: Task, arguments: Mapping[str, Any], seed: int) -> nn.Module | str:
    """Build a model as `build_model` does under `seed`, but without allocating its large parameters.

    Returns:
        The model, or the reason why it must be built whole. If any parameter is on the meta device, the values of all
        parameters and persistent buffers are arbitrary. Everything else is as in the whole model.
    """
    attributes, build = dict(vars(task)), _MetaBuild()

    def reset_task() -> None:
        vars(task).clear()
        vars(task).update(attributes)

    try:
        model = build.run(task, arguments, seed)
        if build.rng_state is None:
            return model
        used_rng, problem = build.used_rng, build.find_problem(model, task)
        if used_rng and not problem:  # skipped initializations have shifted the random numbers that followed
            constants = [*_iter_constants(model, task)]
            reset_task()
            model = _MetaBuild(reseed=seed + 1).run(task, arguments, seed)
            if not _are_equal(constants, [*_iter_constants(model, task)]):
                problem = "the model has randomly initialized values outside its state_dict"
    except Exception as error:
        if build.rng_state is None:
            raise
        problem = f"the model needs its parameters' values while it is built ({type(error).__name__}: {error})"
    if not problem:
        return model
    reset_task()
    return problem


def build_for_shapes(task: Task, arguments: Mapping[str, Any], seed: int) -> nn.Module:
    """Build a model of which only the shapes matter, without reading its checkpoint if `Task.model` allows that."""
    attributes = dict(vars(task))
    try:
        with _UnreadCheckpoints(), patch.dict(os.environ, USE_HUB_KERNELS="NO"):  # transformers has none for meta
            return _MetaBuild().run(task, arguments, seed)
    except Exception:  # it may need the values; any other error is raised again below
        vars(task).clear()
        vars(task).update(attributes)
    with seed_shared_rngs(seed, CPU):
        return build_model(task, arguments)


class _UnreadCheckpoints(TorchFunctionMode):
    """Converts a large tensor that maps a file, as those of safetensors do, on the meta device."""

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function is Tensor.to and args[0].is_cpu and not args[0].is_sparse:
            storage = args[0].untyped_storage()
            if storage.nbytes() > REAL_BYTES and not storage.resizable() and args[0].numel() >= MIN_META_ELEMENTS:
                converted = args[0].new_empty(0).to(*args[1:], **kwargs or {})
                return torch.empty_like(args[0], device="meta", dtype=converted.dtype)
        return function(*args, **kwargs or {})


@contextmanager
def intercept_parameters(replace: Callable[[nn.Parameter], nn.Parameter]) -> Iterator[None]:
    """Pass each new parameter through `replace`. Torch has no hook for copied layers, as in nn.TransformerEncoder."""
    deep_copy: Any = nn.Parameter.__deepcopy__
    register_hook: Any = register_module_parameter_registration_hook  # typed as if hooks returned nothing

    def copy_parameter(parameter: nn.Parameter, memo: dict[int, Any]) -> nn.Parameter:
        copied = memo[id(parameter)] = replace(deep_copy(parameter, memo))
        return copied

    os.environ.setdefault("HF_DEACTIVATE_ASYNC_LOAD", "1")  # else transformers reads all tensors ahead
    with (
        register_hook(lambda module, name, parameter: replace(parameter)),
        patch.object(nn.Parameter, "__deepcopy__", copy_parameter),
    ):
        yield


class _MetaBuild:
    """One call of `Task.model`.

    Args:
        reseed: If given, the seed of torch's RNG from the first meta parameter on.
    Attributes:
        rng_state: The state of torch's RNG at the first meta parameter; None if there is none.
        used_rng: Random numbers were drawn after that.
    """

    def __init__(self, reseed: int | None = None) -> None:
        self._reseed, self._real_bytes = reseed, 0
        self._replacements = WeakIdKeyDictionary()  # real parameter -> meta parameter, which keeps ties
        self._created: list[weakref.ref[nn.Parameter]] = []
        self.rng_state: Tensor | None = None
        self.used_rng = False

    def run(self, task: Task, arguments: Mapping[str, Any], seed: int) -> nn.Module:
        with seed_shared_rngs(seed, CPU), intercept_parameters(self._replace):
            model = build_model(task, arguments)
            self.used_rng = self.rng_state is not None and not torch.equal(self.rng_state, torch.get_rng_state())
        return model

    def find_problem(self, model: nn.Module, task: Task) -> str:
        """Return why the meta parameters cannot simply be given values later, or ""."""
        ids = {id(parameter) for parameter in model.parameters()}

        def has_strays() -> bool:
            created = (reference() for reference in self._created)
            return any(self._replacements.values()) or any(t is not None and id(t) not in ids for t in created)

        if has_strays() and (gc.collect(), has_strays())[1]:
            return "Task.model creates parameters that are not part of the model that it returns"
        self._created.clear()
        for name, parameter in model.named_parameters():
            if is_quantized(parameter):
                return f"{name} is quantized"
            plain = type(parameter) is nn.Parameter and "parametrizations" not in name.split(".")
            if parameter.is_meta and (not plain or parameter._backward_hooks or weakref.getweakrefs(parameter)):
                return f"{name} is a tensor subclass, has a hook or a parametrization, or is in a recurrent layer"
        tensors = (*model.buffers(), *(tensor for tensor in _iter_constants(model, task) if isinstance(tensor, Tensor)))
        return "the model has tensors that are computed from its parameters" if any(t.is_meta for t in tensors) else ""

    def _replace(self, parameter: nn.Parameter) -> nn.Parameter:
        """Return the parameter to use in place of a new one."""
        if type(parameter) is not nn.Parameter or parameter.is_meta or parameter.numel() < MIN_META_ELEMENTS:
            return parameter
        if parameter not in self._replacements:
            if self._real_bytes + parameter.nbytes <= REAL_BYTES:
                self._real_bytes += parameter.nbytes
                self._replacements[parameter] = ()
                return parameter
            if self.rng_state is None:
                if self._reseed is not None:
                    torch.default_generator.manual_seed(self._reseed)
                self.rng_state = torch.get_rng_state()
            meta = nn.Parameter(parameter.detach().to("meta"), parameter.requires_grad)
            vars(meta).update(vars(parameter))
            self._replacements[parameter] = (meta,)
            self._created.append(weakref.ref(meta))
        return next(iter(self._replacements[parameter]), parameter)


def _iter_constants(model: nn.Module, task: Task) -> Iterator[Any]:
    """Yield the tensors, arrays and scalars in the modules and the task that loading the weights does not replace."""
    parameter_ids, state = {id(parameter) for parameter in model.parameters()}, list[Any]([vars(task)])
    for module in model.modules():
        state += (value for name, value in vars(module).items() if name not in ("_parameters", "_buffers"))
        state += (module._buffers.get(name) for name in sorted(module._non_persistent_buffers_set))
    for value in tree_leaves(state):
        if isinstance(value, Tensor | numpy.ndarray | int | float | str) and id(value) not in parameter_ids:
            yield value


def _are_equal(first: list[Any], second: list[Any]) -> bool:
    def is_same(first: Any, other: Any) -> bool:
        if isinstance(first, Tensor):
            return first is other or same_bits(first.to_dense(), other.to_dense())
        return bool(numpy.array_equal(first, other)) if isinstance(first, numpy.ndarray) else repr(first) == repr(other)

    return [*map(type, first)] == [*map(type, second)] and all(map(is_same, first, second))
