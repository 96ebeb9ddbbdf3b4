"""The memory of a model and of its passes, found without loading its weights.

Large parameters are torch's fake tensors, which have a shape and a device but no values. The batches are real, so code
that branches on a mask or a label takes its usual path. Kernels' workspaces and the allocator's slack are not seen.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import replace
from typing import Any, NamedTuple
from weakref import finalize

import torch
from torch import Tensor, nn
from torch._subclasses.fake_tensor import FakeTensor, FakeTensorMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.weak import WeakIdKeyDictionary

from ripieno._shared.run_logging import mute_logging
from ripieno.trainers.data.batch_collation import CPU, count_elements
from ripieno.trainers.dry_run.errors import USER_ERRORS
from ripieno.trainers.dry_run.input_and_report_types import DryRunPlan
from ripieno.trainers.dry_run.model_and_data_checks import pick_spaced_indices
from ripieno.trainers.mixed_precision import autocast
from ripieno.trainers.models.meta_device_model import build_for_shapes
from ripieno.trainers.models.supernet_module import Supernet
from ripieno.trainers.optimizing.optimizer_construction import export_optimizer_state, make_optimizer, step_once
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.parameter_and_buffer_lookup import iter_slots
from ripieno.trainers.weights.quantized_parameters import list_quantized_parts

SIZES = (2, 4)
"""The batch sizes that are run. Others are extrapolated."""

PROBED_SAMPLES = 64
"""The passes use the largest of this many samples, since a batch is padded to its longest one."""


class PassMemory(NamedTuple):
    """The bytes that a pass has allocated after each of its operators, at each of `SIZES`, and its split's size."""

    samples: int
    smaller: Sequence[int]
    larger: Sequence[int]

    def predict_peak_bytes(self, samples: int) -> int:
        """Return the peak of a pass over this many samples."""
        is_same_path = len(self.smaller) == len(self.larger)
        pairs = zip(self.smaller, self.larger, strict=True) if is_same_path else [(max(self.smaller), max(self.larger))]
        position = (samples - SIZES[0]) / (SIZES[1] - SIZES[0])
        return int(max(first + position * max(second - first, 0) for first, second in pairs))


class MemoryProfile(NamedTuple):
    """The sizes of a model and its passes.

    Attributes:
        fixed_bytes: Frozen parameters and buffers.
        optimizer_bytes: The state of the first optimizer.
        training, evaluation: None if the run has no such pass, or if it cannot be run without the weights' values.
        problem: Why a pass could not be run, or "".
    """

    parameters: int
    fixed_bytes: int
    trained_bytes: int
    optimizer_bytes: int
    training: PassMemory | None
    evaluation: PassMemory | None
    problem: str


def profile_memory(context: Context, plan: DryRunPlan) -> MemoryProfile:
    """Measure a model on the context's device. Errors of `Task.model` propagate.

    Cost: Four passes without arithmetic, about 2 s each for 32 transformer layers.
    """
    context = replace(context, task=copy(context.task))  # a task may keep the model that it has built
    module = build_for_shapes(context.task, plan.model, context.seed)
    slots = {
        id(tensor): tensor for slot in iter_slots(module) if slot.is_parameter and (tensor := slot.get()) is not None
    }
    parameters = [*slots.values(), *list_quantized_parts(module).values()]
    count, trained_bytes = sum(p.numel() for p in parameters), sum(p.nbytes for p in parameters if p.requires_grad)
    fixed_bytes = sum(tensor.nbytes for tensor in (*parameters, *module.buffers())) - trained_bytes
    state_bytes = int(trained_bytes * _count_state_copies(plan.optimizers))
    passes: dict[bool, PassMemory] = {}
    problem = ""
    try:
        with context.randomness(), mute_logging(), warnings.catch_warnings(action="ignore"):
            _place(module, context.device)
            for trains, splits in ((True, plan.trained_splits), (False, plan.evaluated_splits)):
                if split := next(filter(context.samples, splits), None):
                    passes[trains] = _measure_passes(context, module, split, plan, trains=trains)
    except USER_ERRORS as error:
        problem = f"{type(error).__name__}: {error}".partition("\n")[0]
    return MemoryProfile(count, fixed_bytes, trained_bytes, state_bytes, passes.get(True), passes.get(False), problem)


def _count_state_copies(optimizers: Mapping[str, Mapping[str, Any]]) -> float:
    """Return the size of the first optimizer's state for one matrix, relative to that matrix."""
    for settings in optimizers.values():
        with suppress(*USER_ERRORS), warnings.catch_warnings(action="ignore"):  # the dry run reports them
            matrix = nn.Parameter(torch.ones(64, 64))
            matrix.grad = torch.ones(64, 64)
            step_once(optimizer := make_optimizer(settings, [matrix]))
            return (
                sum(tensor.nbytes for tensor in export_optimizer_state(optimizer, {0: matrix}).values()) / matrix.nbytes
            )
    return 0.0


def _place(module: nn.Module, device: torch.device) -> None:
    """Move the module to the device. If any parameter has no values, all become fake."""
    if any(parameter.is_meta for parameter in module.parameters()):
        mode, fakes = FakeTensorMode(allow_non_fake_inputs=True), WeakIdKeyDictionary()
        for slot in [slot for slot in iter_slots(module) if slot.is_parameter]:
            if (real := slot.get()) is not None and not isinstance(real, FakeTensor):
                if real not in fakes:
                    fake = FakeTensor(mode, torch.empty_like(real, device="meta"), device)
                    fakes[real] = nn.Parameter(fake, real.requires_grad)
                slot.put(fakes[real])
        for layer in module.modules():
            layer._buffers.update({name: b.to(device) for name, b in layer._buffers.items() if b is not None})
    else:
        module.to(device)


def _measure_passes(context: Context, module: nn.Module, split: Split, plan: DryRunPlan, *, trains: bool) -> PassMemory:
    on_host, task = context.to(CPU), context.task
    probed = pick_spaced_indices(context.dataset(split), PROBED_SAMPLES)[:, None]
    largest = max(probed, key=lambda sample: count_elements(on_host.batch(split, sample)))
    precision = task._compute.precision if plan.precision == "float32" else plan.precision
    module.train(trains)

    def run(batch: Any) -> None:
        model = module.bind() if isinstance(module, Supernet) else module
        if not trains:
            with context.evaluation_mode():
                task._bind_split(split).metrics(model, batch)
            return
        with autocast(precision, context.device):
            loss: Any = task.loss(model, batch)
        torch.autograd.backward(loss if isinstance(loss, Tensor) else loss.mean)
        module.zero_grad()

    traces = (_trace(run, context.batch(split, largest.repeat(size)), context.device) for size in SIZES)
    return PassMemory(context.samples(split), *traces)


def _trace(run: Callable[[Any], None], batch: Any, device: torch.device) -> list[int]:
    batch_bytes = sum(leaf.nbytes for leaf in tree_leaves(batch) if isinstance(leaf, Tensor))
    with _AllocationTrace(device) as trace:
        run(batch)
    return [batch_bytes + size_bytes for size_bytes in trace.sizes_bytes]


class _AllocationTrace(TorchDispatchMode):
    """Records the bytes of the device's storages that operators have created and that are still alive."""

    def __init__(self, device: torch.device) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.sizes_bytes = [0]
        self._device, self._alive_bytes, self._known = device, 0, WeakIdKeyDictionary()

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if operator is torch.ops.aten._local_scalar_dense.default and isinstance(args[0], FakeTensor):
            return torch.ones((), dtype=args[0].dtype).item()  # a loss or a metric that is read as a number
        for tensor in self._select([args, kwargs]):
            self._known.setdefault(tensor.untyped_storage(), True)
        results = operator(*args, **(kwargs or {}))
        for tensor in self._select(results):
            if (storage := tensor.untyped_storage()) not in self._known:
                self._known[storage] = True
                self._alive_bytes += storage.nbytes()
                finalize(storage, self._free, storage.nbytes())
                self.sizes_bytes.append(self._alive_bytes)
        return results

    def _select(self, values: Any) -> list[Tensor]:
        tensors = (leaf for leaf in tree_leaves(values) if isinstance(leaf, Tensor) and leaf.layout is torch.strided)
        return [tensor for tensor in tensors if tensor.device.type == self._device.type]

    def _free(self, size_bytes: int) -> None:
        self._alive_bytes -= size_bytes
