"""Dry-run checks of hooks: they must keep shapes, keep no state in the task, and repeat their results."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Set
from contextlib import contextmanager, suppress
from copy import deepcopy
from dataclasses import replace
from itertools import islice
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn

from ripieno.trainers.dry_run.errors import CheckFailed, report_user_errors
from ripieno.trainers.dry_run.input_and_report_types import DryRunPlan
from ripieno.trainers.dry_run.state_dict_completeness import ModelPair
from ripieno.trainers.errors import HookInvalid
from ripieno.trainers.hooks.step_hooks import (
    COUNT,
    HOOK,
    FlatStep,
    LoopHooks,
    has_step_hooks,
    step_with_hooks,
    strip_memory,
)
from ripieno.trainers.hooks.task_hooks import call_initialise, iter_first_epoch, store_weights
from ripieno.trainers.optimizing.optimizer_construction import export_optimizer_state, load_optimizer_state
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.losses import run_batch_backward
from ripieno.trainers.tensors.device_transfer import copy_to_host
from ripieno.trainers.tensors.safetensors_encoding import Tensors, same_bits
from ripieno.trainers.training.training_loop_options import TrainOptions
from ripieno.trainers.training.training_step import TrainingStep
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS, UNUSED, select_mutable

FIRST_STEPS = ((1, 0.001), (2, 0.002))
LATER_STEPS = ((6000, 0.5), (12000, 1.0))
"""Numbers and progress of the steps to try. The later ones are multiples of most intervals."""

PSEUDO_GRADIENT_SCALE = 0.01
"""The fraction of a gradient that stands in for the clients' update, on a server without an optimizer."""

BATCHES = 4
"""The most batches that `Task.initialise` gets."""

DEPTH, ITEMS = 4, 1000
"""Limits of the search for changed attributes."""

TakeStep: TypeAlias = Callable[[Context, FlatStep, Tensors], Tensors]
"""Steps the weights in place, given the stored state, and returns the new state."""


def check_hooks(context: Context, plan: DryRunPlan, pair: ModelPair, gradient_samples: Mapping[Split, Tensor]) -> None:
    """Call each hook twice with equal inputs. Each of `gradient_samples` gives a gradient. Raises CheckFailed."""
    if context.task._defines_hook("initialise"):
        _check_initialise(context, pair, Split.VALIDATION if plan.federated else Split.TRAIN)
    if not has_step_hooks(context.task):
        return
    gradient, inner = _compute_gradient(context, pair, gradient_samples), plan.optimizers["optimizer"]
    outer = plan.optimizers.get("server_optimizer" if plan.federated else "outer_optimizer")
    has_local_steps = plan.federated or outer is not None
    if has_local_steps and context.task._defines_hook("after_step"):
        _check_steps(context, plan, inner, pair.first, gradient, _take_local_step)
    _check_steps(context, plan, outer if has_local_steps else inner, pair.first, gradient, _take_flat_step)


def _check_steps(
    context: Context,
    plan: DryRunPlan,
    optimizer: Mapping[str, Any] | None,
    weights: Tensors,
    gradient: Tensors,
    take: TakeStep,
) -> None:
    state: Tensors = {}
    for number, progress in (*FIRST_STEPS, *LATER_STEPS):
        state = {**state, HOOK + COUNT: torch.tensor(number - 1)}
        weights = {**weights, **{name: tensor for name, tensor in gradient.items() if name not in (PARAMETERS, UNUSED)}}
        step = FlatStep(plan.model, optimizer, weights, gradient[PARAMETERS], progress, 0.0, _list_unused(gradient))
        try:
            with _watch_task(context, context.model(plan.model).module, "after_step", "step.memory or a buffer"):
                weights, state = _step_twice(context, step, state, take)
        except CheckFailed as failure:
            if failure.raised and (number, progress) in LATER_STEPS:
                return  # the hook may depend on steps that the dry run skips
            raise


def _check_initialise(context: Context, pair: ModelPair, split: Split) -> None:
    with report_user_errors(f"making batches of {type(context.task).__name__}.data({split})"), context.randomness():
        batches = list(islice(iter_first_epoch(context, split), BATCHES + 1))
    truncated = False

    def iter_batches() -> Iterator[Any]:
        nonlocal truncated
        yield from deepcopy(batches[:BATCHES])
        truncated = len(batches) > BATCHES

    try:
        with _watch_task(context, pair.used.module, "initialise", "a buffer"):
            first, second = (call_initialise(pair.used, pair.first, iter_batches(), context) for _ in range(2))
            _require_equal(context, "initialise", first, second)
    except CheckFailed as failure:
        if not (failure.raised and truncated):  # the hook may need more batches than the dry run gives it
            raise


def _compute_gradient(context: Context, pair: ModelPair, gradient_samples: Mapping[Split, Tensor]) -> Tensors:
    """Return a gradient with its buffers. It is zero if this machine has no data to train on."""
    if not gradient_samples:
        return {**select_mutable(pair.first), PARAMETERS: torch.zeros_like(pair.first[PARAMETERS])}
    split, indices = next(iter(gradient_samples.items()))
    pair.used.load(pair.first)
    with report_user_errors(f"{type(context.task).__name__}.loss()"), context.randomness():
        run_batch_backward(context.task, pair.used.module, context.batch(split, indices), len(indices))
    return pair.used.take_gradient()


def _list_unused(gradient: Tensors) -> frozenset[int]:
    return frozenset(gradient[UNUSED].tolist() if UNUSED in gradient else ())


def _step_twice(context: Context, step: FlatStep, state: Tensors, take: TakeStep) -> tuple[Tensors, Tensors]:
    """Take the same step twice, and return its weights and state."""

    def take_on_copies() -> tuple[Tensors, Tensors]:
        weights = {**step.weights, **{name: tensor.clone() for name, tensor in select_mutable(step.weights).items()}}
        probe = replace(step, weights=weights, gradient=step.gradient.clone())
        return weights, copy_to_host(take(context, probe, state))

    module = context.model(step.model).module
    before = _describe_plain_attributes(module)
    (weights, new_state), second = take_on_copies(), take_on_copies()
    _require_equal(context, "after_step", {**weights, **new_state}, {**second[0], **second[1]})
    if changed := _find_change(before, _describe_plain_attributes(module)):
        raise CheckFailed(
            f"{type(context.task).__name__}.after_step() changes the model's attribute {changed}, which is neither "
            "saved nor sent to the workers. Make it a persistent buffer with register_buffer"
        )
    return weights, new_state


def _take_flat_step(context: Context, step: FlatStep, state: Tensors) -> Tensors:
    """Step as an aggregator or a replica does. A federation's server may have no optimizer."""
    flat = step.weights[PARAMETERS]
    stepper = None if step.optimizer is None else context.stepper(step.model, step.optimizer)
    lr = 1.0 if stepper is None else float(stepper.options["lr"])

    def take(state: Tensors, out: Tensors | None) -> Tensors:
        if stepper is not None:
            return stepper.step(flat, step.gradient, state or stepper.make_initial_state(), unused=step.unused)
        flat.sub_(step.gradient, alpha=PSEUDO_GRADIENT_SCALE)
        return {}

    return step_with_hooks(replace(step, learning_rate=lr), take, state, None, context)[0]


def _take_local_step(context: Context, step: FlatStep, state: Tensors) -> Tensors:
    """Step as a worker or a client does between outer steps."""
    assert step.optimizer is not None
    model = context.model(step.model)
    model.load(step.weights)
    optimizer = model.optimizer(step.optimizer)
    if own := strip_memory(state):
        load_optimizer_state(optimizer, model.trained, own)
    views = list(model.layout.views(step.gradient))
    for number, parameter in model.trained.items():
        parameter.grad = None if number in step.unused else torch.empty_like(parameter).copy_(views[number])
    hooks = LoopHooks(model, context, state, local=True)
    with context.randomness():
        TrainingStep(model, TrainOptions(), context, optimizer, hooks).apply_gradient(step.progress)
    new = {**hooks.finish(), **export_optimizer_state(optimizer, model.trained)}
    store_weights(model, step.weights, "Task.after_step")
    optimizer.zero_grad()
    return {name: tensor.clone() for name, tensor in new.items()}


def _require_equal(context: Context, hook: str, first: Tensors, second: Tensors) -> None:
    if first.keys() != second.keys() or not all(same_bits(first[name], second[name]) for name in first):
        raise CheckFailed(
            f"{type(context.task).__name__}.{hook}() gives a different result when called again with the same inputs, "
            "so replicas, resumed runs and replays would differ. Use only the global random generators, which are "
            "seeded, and no clock or global variable"
        )


@contextmanager
def _watch_task(context: Context, model: nn.Module, hook: str, advice: str) -> Iterator[None]:
    """Raise CheckFailed if the block raises or changes an attribute of the task, which takes precedence."""
    task, call = context.task, f"{type(context.task).__name__}.{hook}()"

    model_ids = {id(part) for part in (*model.modules(), *model.parameters(), *model.buffers())}

    def describe() -> dict[str, object]:
        attributes = {name: value for base in type(task).__mro__[::-1] for name, value in vars(base).items()}
        attributes |= vars(task)
        return {name: _describe(value, model_ids) for name, value in attributes.items() if not name.startswith("__")}

    before = describe()
    try:
        with report_user_errors(call):
            try:
                yield
            except HookInvalid as error:
                raise CheckFailed(str(error).replace(f"Task.{hook}", call, 1)) from error
    finally:
        if changed := _find_change(before, describe()):
            raise CheckFailed(
                f"{call} changes self.{changed}, which is neither saved nor shared between processes. Keep that state "
                f"in {advice}"
            )


def _describe_plain_attributes(model: nn.Module) -> dict[str, object]:
    """Describe the numbers and tensors of all submodules that are not in the state dict."""
    found = {}
    for prefix, module in model.named_modules():
        transient = {name: module._buffers.get(name) for name in module._non_persistent_buffers_set}
        for name, value in {**vars(module), **transient}.items():
            derived = name == "training" or module._forward_pre_hooks  # as in torch's `prune` and `weight_norm`
            if isinstance(value, int | float | Tensor) and not derived:
                found[f"{prefix}.{name}".lstrip(".")] = _describe(value)
    return found


def _find_change(before: Mapping[str, object], after: Mapping[str, object]) -> str:
    return next((name for name in {**before, **after} if before.get(name) != after.get(name)), "")


def _describe(value: Any, skipped: Set[int] = frozenset(), depth: int = DEPTH) -> object:
    """Return a summary that changes if the value is modified, without reading large tensors."""
    if id(value) in skipped:
        return None
    if isinstance(value, Tensor):
        return id(value), 0 if value.is_inference() else value._version
    if value is None or isinstance(value, int | float | str):
        return repr(value)
    if isinstance(value, torch.Generator):
        return value.get_state().numpy().tobytes()
    if depth and isinstance(value, Mapping):
        return len(value), [_describe(item, skipped, depth - 1) for item in islice(value.values(), ITEMS)]
    if depth and isinstance(value, list | tuple | set | deque):
        return len(value), [_describe(item, skipped, depth - 1) for item in islice(value, ITEMS)]
    with suppress(TypeError):
        return id(value), depth and not isinstance(value, type) and _describe(vars(value), skipped, depth - 1)
    return id(value)
