"""Detection of state outside `state_dict`: a used and a fresh model with the same weights must give the same loss."""

from __future__ import annotations

import copy
import gc
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import replace
from math import isclose
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.nn.parameter import is_lazy

from ripieno._shared.machine_size import measure_machine
from ripieno.trainers.data.batch_collation import map_batch
from ripieno.trainers.determinism import prefer_deterministic_kernels
from ripieno.trainers.dry_run.errors import USER_ERRORS, CheckFailed, report_user_errors
from ripieno.trainers.dry_run.input_and_report_types import DryRunPlan
from ripieno.trainers.errors import FreezePatternUnmatched
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.models.model_construction import build_model
from ripieno.trainers.models.reserved_kwarg_names import strip_freeze_patterns
from ripieno.trainers.rng_seeding import seed_rngs
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.losses import KEEP_STATE, compute_raw_loss
from ripieno.trainers.tensors.safetensors_encoding import Tensors, same_bits
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import FROZEN, PARAMETERS
from ripieno.trainers.weights.model_file import find_first_mismatch, require_loadable

MAX_MODEL_BYTES = 1_200_000_000
"""Largest model of which the dry run keeps two at a time."""

TRAINING_COPIES = 3
"""Further copies of the trainable parameters: the weights, the gradient, and the gradient as a flat value."""


class ModelPair(NamedTuple):
    """The model that all checks run on (`used`), its initial weights (`first`) and an unused second model (`new`).

    A large model has no second one beside it, and is the context's cached model; see `UsedLosses`.
    """

    used: FlatModel
    first: Tensors
    new: nn.Module | None


def build_model_pair(context: Context, part: DryRunPlan, *, may_be_large: bool) -> ModelPair | None:
    """Build the models; None for a large one, unless `may_be_large`. Raises CheckFailed."""
    arguments = ", ".join(f"{name}={value!r}" for name, value in strip_freeze_patterns(part.model).items())
    call = f"{type(context.task).__name__}.model({arguments})"
    with report_user_errors(call):
        try:
            module = _build_if_small(context, part, call)
        except _ModelTooLarge:
            module = _ModelTooLarge
        if module is _ModelTooLarge:  # the traceback has now released the unfinished model
            return _build_alone(context, part, call) if may_be_large else None
        if not isinstance(module, nn.Module):
            raise CheckFailed(f"{call} returned {type(module).__name__}, but must return a torch.nn.Module")
        if lazy := [name for name, parameter in module.named_parameters() if is_lazy(parameter)]:
            raise CheckFailed(
                f"{call} has the lazy parameter {lazy[0]}, but the initial weights are created before the first batch. "
                "Replace the Lazy layer by one with explicit sizes"
            )
        used = FlatModel(module, context.device)
        with seed_rngs(context.seed + 1, context.device):
            new = build_model(context.task, part.model)
        first = used.weights()
        require_loadable(used.layout, first, new)
        return ModelPair(used, first, new.to(context.device))


def _build_alone(context: Context, part: DryRunPlan, call: str) -> ModelPair:
    gc.collect()
    model = context.model(part.model)
    if context.device.type == "cpu" and part.trained_splits:  # Linux would end this process without an error
        trained_bytes = model.layout.size * model.layout.dtype.itemsize
        _require_memory(
            replace(part, offloaded=0), f"training {call}", _count_bytes(model.module) + TRAINING_COPIES * trained_bytes
        )
    return ModelPair(model, model.weights(), None)


def require_no_hidden_state(context: Context, pair: ModelPair, split: Split, indices: Tensor) -> None:
    """Raise CheckFailed unless the loss depends only on the weights, the samples and the seeded generators.

    Any other state in the model or task is neither saved nor sent to other processes.
    """
    assert pair.new is not None
    layout, halved = pair.used.layout, _halve(pair.first)
    with _report_loss_errors(context):
        # a buffer changed by the checks on the other model
        moved = find_first_mismatch(pair.new, layout.to_state_dict(pair.first))
        pair.used.load(halved)
        if name := moved or find_first_mismatch(pair.new, layout.to_state_dict(pair.first)):
            raise _describe_sharing(context, name)
        pair.new.load_state_dict(layout.to_state_dict(halved))
        batch = context.batch(split, indices)
        for training in (False, True):
            before, now = (_format_loss(context, module, batch, training) for module in (pair.used.module, pair.new))
            _require_equal(context, before, now)


class UsedLosses:
    """`require_no_hidden_state` for a large model. The used model's losses are kept, so that it can be freed."""

    def __init__(self, context: Context, pair: ModelPair, split: Split, indices: Tensor) -> None:
        self._context, self._weights = context, _halve(pair.first)
        with _report_loss_errors(context):
            pair.used.load(self._weights)
            self._batch = context.batch(split, indices)
            self._losses = [_format_loss(context, pair.used.module, self._batch, mode) for mode in (False, True)]

    def require_equal_in_new_model(self, part: DryRunPlan) -> None:
        """Build the second model and compare its losses. Raises CheckFailed."""
        context, weights = self._context, self._weights

        def build(seed: int) -> FlatModel:
            with seed_rngs(seed, context.device):
                return FlatModel(build_model(context.task, part.model), context.device)

        with _report_loss_errors(context):
            new = build(context.seed + 1)
            if FROZEN in weights and not same_bits(weights[FROZEN], new.layout.frozen_hash[FROZEN]):
                del new  # its frozen parameters are random
                gc.collect()
                new = build(context.seed)
            views = zip(new.layout.pieces, new.trained.values(), new.layout.views(weights[PARAMETERS]), strict=True)
            for piece, parameter, loaded in views:
                if loaded.any() and torch.equal(parameter.detach().cpu(), loaded):
                    raise _describe_sharing(context, piece.name)
            new.load(weights)
            for before, training in zip(self._losses, (False, True), strict=True):
                _require_equal(context, before, _format_loss(context, new.module, self._batch, training))


def _halve(weights: Tensors) -> Tensors:
    """Return weights that no model has seen."""
    return {**weights, PARAMETERS: weights[PARAMETERS] / 2}


def _report_loss_errors(context: Context) -> AbstractContextManager[None]:
    return report_user_errors(
        f"{type(context.task).__name__}.loss(), called on a model that had already been evaluated,"
    )


def _describe_sharing(context: Context, name: str) -> CheckFailed:
    return CheckFailed(
        f"{type(context.task).__name__}.model() shares {name} between the models that it returns, so training one "
        "changes the other. Create all mutable tensors anew in each call, or return a copy.deepcopy"
    )


def _require_equal(context: Context, before: str, now: str) -> None:
    if before != now and not _is_rounding(context, before, now):
        raise CheckFailed(
            f"{type(context.task).__name__}.loss() depends on state that is neither saved nor sent to workers: it is "
            f"{before} for a used model but {now} for a new one with the same weights, samples and seed. "
            f"{KEEP_STATE}"
        )


def _is_rounding(context: Context, first: str, other: str) -> bool:
    """Return whether two losses may differ only because a GPU picks its kernels by the tensors' alignment."""
    return context.device.type != "cpu" and bool(first and other) and isclose(float(first), float(other), rel_tol=1e-4)


def _format_loss(context: Context, module: nn.Module, batch: Any, training: bool) -> str:
    """Return the formatted loss, or "" if it fails in eval mode. The batch is not modified."""
    copied = map_batch(batch, _copy_leaf)
    # Other kernels would compile the loss again. Without `compile`, this avoids importing the compiler.
    uncompiled = torch.compiler.set_stance("force_eager") if context.task._compute.compile else nullcontext()
    with uncompiled, context.randomness(), prefer_deterministic_kernels(), suppress(*(() if training else USER_ERRORS)):
        loss, _ = compute_raw_loss(context.task, module.train() if training else module.eval(), copied, 1)
        return f"{float(loss):.9g}"
    return ""


def _copy_leaf(part: Any) -> Any:
    return part.detach().clone().requires_grad_(part.requires_grad) if isinstance(part, Tensor) else copy.deepcopy(part)


def _build_if_small(context: Context, part: DryRunPlan, call: str) -> object:
    """Build the model. Raises _ModelTooLarge, or CheckFailed if it does not fit in memory."""
    try:
        with _limit_model_size(), seed_rngs(context.seed, context.device):
            module: object = build_model(context.task, part.model)
    except (_ModelTooLarge, MemoryError, RuntimeError) as error:
        size_bytes = _count_bytes_on_meta(context, part)
        _require_memory(part, call, size_bytes)
        if size_bytes > MAX_MODEL_BYTES:
            raise _ModelTooLarge from error
        raise
    if isinstance(module, nn.Module) and part.offloaded:
        _require_memory(part, call, _count_bytes(module))
    return module


def _require_memory(part: DryRunPlan, call: str, size_bytes: int) -> None:
    """Raise CheckFailed if the model and its offloaded state exceed this machine's memory."""
    limit_bytes = measure_machine().memory_bytes
    if (total_bytes := size_bytes * (part.offloaded + (not part.on_disk))) > limit_bytes:
        note = f" ({total_bytes / 1e9:,.1f} GB with offloaded state)" if part.offloaded else ""
        fix = (
            ". With fsdp or ZeRO stage 3, set RIPIENO_SHARED_DIR to a folder on disk to keep the weights there "
            "instead of in memory"
        )
        raise CheckFailed(
            f"{call} needs {size_bytes / 1e9:,.1f} GB{note}, but this machine has {limit_bytes / 1e9:,.1f} GB of memory"
            f"{fix if part.trainer and not part.on_disk else ''}"
        )


class _ModelTooLarge(BaseException):
    """The model is above `MAX_MODEL_BYTES`. A BaseException, so that user code does not catch it."""


@contextmanager
def _limit_model_size() -> Iterator[None]:
    """Raise _ModelTooLarge once the registered parameters exceed `MAX_MODEL_BYTES`, before they are initialized."""
    seen, size_bytes = set[nn.Parameter](), 0

    def count(module: nn.Module, name: str, parameter: nn.Parameter | None) -> None:
        nonlocal size_bytes
        if parameter is not None and not is_lazy(parameter) and parameter not in seen:
            seen.add(parameter)
            size_bytes += parameter.nbytes
        if size_bytes > MAX_MODEL_BYTES:
            raise _ModelTooLarge

    with register_module_parameter_registration_hook(count):
        yield


def _count_bytes(module: nn.Module) -> int:
    return sum(tensor.nbytes for tensor in (*module.parameters(), *module.buffers()))


def _count_bytes_on_meta(context: Context, part: DryRunPlan) -> int:
    """Measure parameters and buffers on the meta device; 0 if the model cannot be built there.

    Uses a copy of the task, which may cache what it builds.
    Cost: 1.5 s, because torch imports its compiler.
    """
    try:
        with seed_rngs(context.seed, context.device), torch.device("meta"):
            module = build_model(copy.copy(context.task), part.model)
        return _count_bytes(module)
    except FreezePatternUnmatched:
        raise
    except USER_ERRORS:
        return 0
