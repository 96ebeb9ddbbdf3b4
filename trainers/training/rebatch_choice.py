"""The choice between passes by length and plain batches.

A choice that a process remembers depends only on the data and on the first weights of a model with these arguments.
It is therefore the same in every process, whichever trials or clients that has run before.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from copy import copy
from dataclasses import replace
from functools import partial
from math import fsum
from typing import TYPE_CHECKING, Any, NoReturn

import torch
from torch import Tensor, nn

from ripieno._shared.pass_planning.pass_estimation import FIXED_SHARE, Collation
from ripieno._shared.run_logging.scope import mute_logging
from ripieno._shared.warning_kinds import Warn
from ripieno.trainers.data.batch_collation import CPU
from ripieno.trainers.data.sharded_dataset import count_random_access
from ripieno.trainers.errors import RebatchRefused
from ripieno.trainers.model_execution_options import RebatchOptions
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.models.sharded_model_metadata import build_on_disk
from ripieno.trainers.rng_seeding import seed_shared_rngs
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.federated_client import provide_client
from ripieno.trainers.tasks.losses import compute_loss
from ripieno.trainers.training.batch_cutting import BatchCutter, Parts, split_plainly
from ripieno.trainers.training.batch_inspection import find_batch_dependence
from ripieno.trainers.training.cutting_probe import (
    Compute,
    Obstacle,
    bound_fixed_cost,
    choose_extremes,
    choose_triples,
    compare_cuts,
    measure_fixed_cost,
    probe_collation,
    require_kept_order,
)
from ripieno.trainers.training.dataset_costs import SampleCosts, is_machine_fault
from ripieno.trainers.training.division_comparison import LOSS, DivisionOutcomes, Means, try_pass
from ripieno.trainers.training.epoch_batches import KeyedPermutation, count_blocks
from ripieno.trainers.training.linear_means import WeightCheck, WeightsDiffer
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

if TYPE_CHECKING:
    from ripieno.trainers.training.worker_context import Context

SAMPLED_BATCHES = 32  # in `train`
SAMPLED_SAMPLES = 128  # elsewhere
MAX_SHARDED_GRADIENT = 300_000_000  # elements. A larger one may not fit in one process.
MAX_CHOICES = 1024
MAX_COMPARED_ROWS = 32  # of an evaluation batch
MIN_SAVED_SHARE = 0.1  # of the sampled batches' tokens. Less would not repay the comparison and the planning.
NOISE, TINY = 0.02, 2e-4

NO_COSTS = "Task.sample_costs returns None"
NO_GAIN = "further passes would cost more than the padding"
UNCLEAR = "the checked samples do not show whether Task.loss depends on the division"
NOT_LINEAR = "Task.loss is not a sum of means with constant factors"


def try_choice[T](context: Context, choose: Callable[[Context], T]) -> T | str:
    """Return what `choose` returns, or the reason to keep the plain batches. It leaves the RNGs as they were."""

    def refuse() -> NoReturn:
        raise Obstacle("the task asks for its federated client, on which the result may depend")

    try:
        with (
            seed_shared_rngs(context.run_seed, context.device),
            mute_logging(),
            provide_client(refuse),
            torch.autocast(context.device.type, enabled=False),
        ):
            return choose(context.leave_step())
    except Obstacle as obstacle:
        return str(obstacle)
    except Exception as error:  # if the plain batches cause it too, they will raise it
        if is_machine_fault(error):
            raise
        return f"its check raised {type(error).__name__}: {error}"


def remember_choice(context: Context, key: Hashable, choose: Callable[[], BatchCutter | str]) -> BatchCutter | str:
    """Call `choose` once in this process."""
    choices, key = context.cuts.choices, (key, context.device.type)
    if key not in choices:
        choices[key] = choose()
        if len(choices) > MAX_CHOICES:
            del choices[next(iter(choices))]
    return choices[key]


def prepare_training_cutter(
    context: Context, module: nn.Module, rows: int, options: RebatchOptions, *, is_cached: bool
) -> BatchCutter | None:
    """Return the cutter for a model's plain passes of `rows` samples, or None. See `measure_fixed_cost`.

    Raises:
        RebatchRefused: The spec asks for it, but the passes would change the result.
        CostsInvalid.
    Cost: Once for each model's arguments, about as much as building the model and three steps.
    """
    if options.model is not None:
        return prepare_run_cutter(context)
    is_required = bool(options.required_by)
    chosen: BatchCutter | str
    if (costs := context.open_costs(Split.TRAIN, is_required=is_required)) is None:
        chosen = NO_COSTS
    elif context.ranks or not (resident := context.find_resident(module)):
        chosen = "the model is trained in several processes, or with shared weights"
    elif not is_required and context.task._defines_hook("after_step"):
        chosen = "the hook after_step may change how the loss depends on the batch"
    elif not is_required and (compiled := context.task._compute.compile) and not compiled.dynamic:
        chosen = "each new shape may be compiled"
    elif not (chosen := find_batch_dependence(module)):
        modes = tuple(layer.training for layer in module.modules()), *(p.requires_grad for p in module.parameters())
        choose = partial(choose_by_loss, module=module, split=Split.TRAIN, costs=costs, rows=rows, model=resident[1])
        choose = partial(choose, is_required=is_required, is_cached=is_cached)
        key = resident[0], rows, is_required, is_cached, hash(modes)
        chosen = remember_choice(context, key, partial(try_choice, context, choose))
    if isinstance(chosen, str) and is_required:
        raise RebatchRefused(options.required_by, chosen)
    return None if isinstance(chosen, str) else chosen


def find_obstacle(context: Context, module: nn.Module, rows: int) -> str:
    """Return why an explicit `rebatch` cannot apply to a model in the dry run, or "". Raises CostsInvalid."""
    if (costs := context.open_costs(Split.TRAIN, is_required=True)) is None:
        return NO_COSTS
    if (cause := find_batch_dependence(module)) or context.task._compute.shards_weights:  # only its ranks can run it
        return cause
    chosen = try_choice(
        context, lambda own: choose_by_loss(own, module, Split.TRAIN, costs, rows, None, is_required=True)
    )
    return chosen if isinstance(chosen, str) else ""


def choose_by_loss(
    context: Context,
    module: nn.Module,
    split: Split,
    costs: SampleCosts,
    rows: int,
    model: FlatModel | None,
    *,
    is_required: bool,
    is_cached: bool = False,
) -> BatchCutter:
    """Return a cutter if `Task.loss` allows it in the module's mode. Call it by `try_choice`.

    Args:
        model: If given, the passes use its first weights, and not its present ones.
        is_required: Cut even if the model is too small to gain.
    """
    task, trains = context.task, module.training
    compute = partial(_compute_loss, context, module)
    passes = sample_passes(context, split, rows)
    with ExitStack() as stack:

        def lend_weights() -> None:
            if model is not None:
                stack.enter_context(_lend_first_weights(context, model, keeps_padding=is_required))

        cutter = fit_cutter(
            context, module, split, costs, passes, compute, lend_weights, is_required=is_required, is_cached=is_cached
        )
        batches = choose_triples(cutter, passes, are_short=True)
        if task._has_custom_loss:  # a loss on the k hardest samples is a plain mean in a smaller batch
            samples = torch.cat(passes)
            shortest = samples[costs[samples].argsort(stable=True)[: rows if trains else min(rows, MAX_COMPARED_ROWS)]]
            batches += [shortest.flip(0)] if rows > 3 else []
        options = {"has_gradients": trains, "finds_means": task._has_custom_loss}
        _judge_loss(compare_cuts(context, module, split, compute, batches, **options))
        if task._compute.rebatch and task._compute.rebatch.model is not None and trains:
            return cutter  # the dry run of `train.rebatch`, whose workers do not trace their passes
        if rows > 1:
            compare_cuts(context, module, split, compute, [choose_extremes(cutter, passes)])
        if task._has_custom_loss:
            check = partial(_require_linear, context, module, len(batches[0]), context.batch(split, batches[0]))
            try_pass(module, check, has_gradients=False, owners=[task])
        return replace(cutter, is_traced=task._has_custom_loss)


def _require_linear(context: Context, module: nn.Module, size: int, batch: Any) -> Means:
    try:
        WeightCheck().run_loss(partial(compute_loss, context.task, module, batch, size))
    except WeightsDiffer:
        raise Obstacle(NOT_LINEAR) from None
    return {}


def sample_passes(context: Context, split: Split, rows: int) -> list[Tensor]:
    """Return the samples of some plain passes, which are the same for every seed, fold and client."""
    count = count_random_access(context.dataset(split))
    return list(KeyedPermutation(count, 0)[: max(SAMPLED_SAMPLES, 2 * rows)].split(rows))


def fit_cutter(
    context: Context,
    module: nn.Module,
    split: Split,
    costs: SampleCosts,
    passes: Sequence[Tensor],
    compute: Compute,
    before_passes: Callable[[], None] = lambda: None,
    *,
    is_required: bool,
    is_cached: bool = False,
) -> BatchCutter:
    """Return a cutter with the task's collation and the model's fixed cost. The cheapest refusals come first."""
    samples = torch.cat(list(passes))
    fixed = bound_fixed_cost(context.device, module)
    if not is_required and max(float(costs[part].max() * len(part) - costs[part].sum()) for part in passes) <= fixed:
        raise Obstacle(NO_GAIN)
    cutter = BatchCutter(costs, probe_collation(context, split, costs, samples), adds_rows=module.training)
    lengths = cutter.measure(samples)
    by_length = sorted(dict(zip(lengths, samples.tolist(), strict=True)).items())
    pair = torch.tensor([by_length[place][1] for place in (0, len(by_length) // 2)])
    if not module.training:
        require_kept_order(context, split, [sample for _, sample in by_length])
    before_passes()
    singles = [context.batch(split, sample) for sample in pair[:, None]]
    fixed = measure_fixed_cost(context, module, compute, singles, is_cached=is_cached)
    if is_required:
        rows = len(passes[0]) if module.training else min(len(passes[0]), MAX_COMPARED_ROWS)
        return replace(cutter, fixed=min(fixed, FIXED_SHARE * rows * fsum(lengths) / len(lengths)))
    cutter = replace(cutter, fixed=fixed)
    tokens = fsum(fixed + cutter.count_tokens(part) for part in passes)
    if fixed == float("inf") or fsum(cutter.count_saved([part]) for part in passes) < MIN_SAVED_SHARE * tokens:
        raise Obstacle(NO_GAIN)
    return cutter


def _compute_loss(context: Context, module: nn.Module, size: int, batch: Any) -> Means:
    return {LOSS: compute_loss(context.task, module, batch, size)}


def _judge_loss(compared: Mapping[str, Sequence[DivisionOutcomes]]) -> None:
    if not any(outcomes.is_conclusive for outcomes in compared.get(LOSS, ())):
        raise Obstacle(UNCLEAR)


@contextmanager
def _lend_first_weights(context: Context, model: FlatModel, *, keeps_padding: bool) -> Iterator[None]:
    """Give the model its first weights. Those near zero get noise, since they hide what training will reveal.

    Args:
        keeps_padding: Leave the row of an embedding's `padding_idx`, which only a tied layer or `start` can change.
    """
    layers = (layer for layer in model.module.modules() if keeps_padding and isinstance(layer, nn.Embedding))
    kept = {id(layer.weight): layer.padding_idx for layer in layers if layer.padding_idx is not None}
    first, generator = context.rebuild_weights(model), torch.Generator().manual_seed(0)
    with ExitStack() as undo:
        undo.callback(model.load_buffers, {name: buffer.clone() for name, buffer in model.buffers()})
        model.load_buffers(first)
        for parameter, value in zip(model.trained.values(), model.layout.views(first[PARAMETERS]), strict=True):
            lent = value.to(CPU, parameter.dtype, copy=True)
            is_tiny = lent.abs() < TINY
            if id(parameter) in kept:
                is_tiny[kept[id(parameter)]] = False
            lent[is_tiny] = NOISE * torch.randn(int(is_tiny.sum()), generator=generator).to(lent.dtype)
            if parameter.is_cpu:  # its memory may be that of a work item's input
                undo.callback(setattr, parameter, "data", parameter.data)
                parameter.data = lent
            else:  # the device may have no room for a second copy
                undo.callback(parameter.data.copy_, parameter.detach().to(CPU))
                parameter.data.copy_(lent)
        yield


# -- `train`, whose one model may be sharded --------------------------------------------------------------------------


def prepare_run_cutter(context: Context) -> BatchCutter | None:
    """Return the cutter of `train.rebatch`, or None, and log the choice. In a gang, the first call is collective.

    Raises:
        CostsInvalid.
    Cost: Builds one model, and runs up to 12 passes of at most three samples.
    """
    options, ranks = context.task._compute.rebatch, context.ranks
    if options is None or options.model is None:
        return None

    def choose() -> BatchCutter | str:
        costs = context.open_costs(Split.TRAIN, is_required=True)
        collation = None if ranks and ranks.rank else _choose_collation(context, options, costs)
        collation = ranks.broadcast_object(collation) if ranks else collation
        return "" if costs is None or collation is None else BatchCutter(costs, collation)

    chosen = remember_choice(context, options.required_by, choose)
    return None if isinstance(chosen, str) else chosen


def _choose_collation(context: Context, options: RebatchOptions, costs: SampleCosts | None) -> Collation | None:
    def choose(context: Context) -> tuple[Collation, str]:
        if costs is None:
            raise Obstacle(NO_COSTS)
        count = min(SAMPLED_BATCHES, count_blocks(context.samples(Split.TRAIN), options.batch_size))
        blocks = [context.block(0, number, options.batch_size, False) for number in range(count)]
        plain = [split_plainly(block, options.micro_batch_size, context.ranks) for block in blocks]
        cutter = BatchCutter(costs, probe_collation(context, Split.TRAIN, costs, torch.cat(blocks)))
        _check_new_model(context, options.model or {}, choose_triples(cutter, _list_passes(plain)))
        return cutter.collation, _describe_gain(cutter, plain)

    if isinstance(chosen := try_choice(context, choose), str):  # only the dry run refuses, so a stored run resumes
        Warn.SLOWER.log("warning: train.rebatch keeps the plain batches, because %s.", chosen)
        return None
    Warn.SLOWER.log("train.rebatch forms micro-batches by length. %s", chosen[1])
    return chosen[0]


def _list_passes(batches: Sequence[Parts]) -> list[Tensor]:
    return [part for parts in batches for own in parts for part in own]


def _check_new_model(context: Context, arguments: Mapping[str, Any], triples: Sequence[Tensor]) -> None:
    context = replace(context, task=copy(context.task))  # a task may keep the model that it has built
    if is_sharded := context.task._compute.shards_weights:
        context = context.to(CPU)
        module = build_on_disk(context.task, arguments, context.seed)
    else:
        module = context.new_model(arguments).module
    if why := find_batch_dependence(module.train()):
        raise Obstacle(why)
    trained = sum(parameter.numel() for parameter in module.parameters() if parameter.requires_grad)
    compute, has_gradients = partial(_compute_loss, context, module), trained <= MAX_SHARDED_GRADIENT or not is_sharded
    _judge_loss(compare_cuts(context, module, Split.TRAIN, compute, triples, has_gradients=has_gradients))


def _describe_gain(cutter: BatchCutter, plain: Sequence[Parts]) -> str:
    before = _list_passes(plain)
    after = _list_passes(list(map(cutter.cut, plain)))
    tokens = sum(cutter.measure(torch.cat(before)))
    padding = [1 - tokens / sum(map(cutter.count_tokens, passes)) if tokens else 0.0 for passes in (before, after)]
    gain = (
        f"In the first {len(plain)} batches, padding goes from {padding[0]:.0%} to {padding[1]:.0%} of the tokens, "
        f"and the passes from {len(before):,} to {len(after):,}."
    )
    if cutter.collation.is_known:
        return gain
    return f"{gain} Task.sample_costs does not tell a batch's size, so this is a guess, and no pass gets more samples."
