"""The tests that frozen blocks must pass before their output is reused. They leave the model and the RNGs unchanged.

Evaluation reuses the output of a whole batch, so its trace is a proof. Training reuses each sample's own output. That
a sample does not depend on its batch or its padding is tested on examples, here and in a run's audits.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor, nn

from ripieno._shared.run_logging.scope import mute_logging
from ripieno.trainers.data.batch_collation import load_samples, move_batch
from ripieno.trainers.data.dataset_comparison import encode_content
from ripieno.trainers.data.sharded_dataset import count_random_access
from ripieno.trainers.models.batch_norm_statistics import find_batch_norms
from ripieno.trainers.rng_seeding import save_rngs, seed_rngs
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.training.batch_inspection import list_shapes
from ripieno.trainers.training.frozen_cache.audit import BATCH_DEPENDENT, EXACT, Audit, isolate, require_close
from ripieno.trainers.training.frozen_cache.block_calls import FrozenBlocks, Trace, list_held
from ripieno.trainers.training.frozen_cache.block_search import RANDOM_INPUTS, Found, find_blocks
from ripieno.trainers.training.frozen_cache.operator_traces import PRIVATE_GENERATOR, Unshared
from ripieno.trainers.training.frozen_cache.sample_rows import NO_ROWS, RowLayout
from ripieno.trainers.training.frozen_cache.saved_state import SavedState

if TYPE_CHECKING:
    from ripieno.trainers.training.worker_context import Context

MIN_SHARE, MIN_GAIN = 0.25, 1.5
"""By default, the blocks need this share of the forward pass, and reuse must make them this much cheaper."""

PRODUCTS_PER_STEP = {False: 5e5, True: 7e7}
"""The multiplications that take as long as watching one step, on a CPU and on an accelerator."""

PRODUCTS_PER_WEIGHT = 12
"""The multiplications that take as long as reading a weight, which a single sample does for itself alone."""

MAX_CALLS = 8
"""More calls in one pass suggest that their inputs follow from the model's outputs, so they would never recur."""

MAX_GROUP = {False: 8, True: 64}
"""The samples of equal shape that are computed together, on a CPU and on an accelerator."""

MAX_COPIED_BYTES = 1 << 29
"""By default, a model with more in trainable parameters and buffers is not tested, which takes four copies of them."""

TRAINING_SHARE = 0.75  # of the budget
GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)


type SizedCompute = Callable[[int, Any], Any]
"""A pass on a batch with this many samples."""


@dataclass(frozen=True, slots=True)
class Admitted:
    """Frozen blocks that have passed the tests.

    Attributes:
        rows: None if whole batches are reused.
        example: Inputs whose `trace` is checked before each reuse.
        samples: The size of the tested batch.
        share: The blocks' share of a forward pass's multiplications.
        size_bytes: The estimated size of a split's outputs.
    """

    blocks: FrozenBlocks
    rows: RowLayout | None
    example: Sequence[Tensor]
    trace: Trace
    samples: int
    share: float
    size_bytes: float


def admit(context: Context, model: nn.Module, split: Split, sized: SizedCompute, *, by_row: bool) -> Admitted:
    """Find and test the frozen blocks of a pass, on samples that depend on the dataset alone.

    Raises:
        Unshared: With the reason.
    Cost: Forward passes of 12 to 28 samples in training, and of six in evaluation.
    """
    options, data = context.task._compute.frozen_cache, context.whole_dataset(split)
    assert options is not None
    if any(isinstance(value, GENERATORS) for module in model.modules() for value in vars(module).values()):
        raise Unshared(PRIVATE_GENERATOR)
    copied = (*(parameter for parameter in model.parameters() if parameter.requires_grad), *model.buffers())
    if not options.is_forced and sum(tensor.nbytes for tensor in copied) > MAX_COPIED_BYTES:
        raise Unshared(
            "its tests would copy large trainable parameters or buffers. If they fit, set cache_frozen: true"
        )
    size = max(n for n in (2, 3, 5) if n <= max(options.batch_size, 2)) if by_row else 2  # primes
    indices = torch.linspace(0, count_random_access(data) - 1, size, dtype=torch.float64).long()
    (batch, ragged), compute = _load_example(context, split, indices), partial(sized, size)
    with isolate(context, model):
        found = find_blocks(model, compute, deepcopy(batch), context.device)
    samples = len(data)  # type: ignore[arg-type]
    size_bytes = found.size_bytes / size * samples
    if not options.is_forced:
        _require_gain(found, size, options.count_visits(samples) if by_row else 0, context, is_padded=bool(ragged))
    if size_bytes > options.budget_bytes * (TRAINING_SHARE if by_row else 1 - TRAINING_SHARE):
        raise Unshared(f"their outputs would take {size_bytes / 1e9:.2g} GB. Raise cache_frozen_gb")
    if by_row and found.reads_state:
        raise Unshared("the model or the loss reads a weight or a buffer in Python, and may change with its value")
    if by_row and any(elements % size for step in found.steps for elements in step.sizes):
        raise Unshared(BATCH_DEPENDENT)
    has_mask = found.blocks.mask is not None
    costs = context.sample_costs() if by_row and ragged and split is Split.TRAIN and not has_mask else None
    costs = None if costs is None else costs[indices]
    audit = Audit(context, model, found.blocks, compute, batch, costs)
    tested: list[tuple[RowLayout | None, list[Tensor], Trace]] = []
    calls = count()

    def test_first_call(inputs: list[Tensor], outputs: list[Tensor]) -> None:
        if next(calls) == MAX_CALLS:
            raise Unshared(f"one pass calls them more than {MAX_CALLS} times, as in a rollout")
        if not tested:
            rows = _find_rows(found.blocks, inputs, costs, ragged) if by_row else None
            tested.append(_test_alone(audit, rows, inputs, outputs))

    changed = audit.run_plainly(test_first_call)
    rows, example, trace = tested[0]
    if read := [name for name in trace.held if name in changed]:
        raise Unshared(f"they read the buffer {read[0]}, which changes")
    if rows:
        _require_no_late_change(context, model, rows, changed)
    for is_noisy in (False, True) if rows and rows.padded else (False,):
        audit.require_same_result(rows, EXACT, is_noisy=is_noisy)
    return Admitted(found.blocks, rows, example, trace, size, found.products / found.all_products, size_bytes)


def _require_no_late_change(context: Context, model: nn.Module, rows: RowLayout, changed: set[str]) -> None:
    """Raise Unshared if a buffer could switch on a use of the padding or the batch later, when no test sees it."""
    statistics = {id(buffer) for layer in find_batch_norms(model) for buffer in layer.buffers()}
    for name, buffer in model.named_buffers():
        if context.task._defines_hook("after_step"):
            raise Unshared(f"after_step may change the buffer {name}, and with it what the model computes")
        if rows.padded and name in changed and id(buffer) not in statistics:
            raise Unshared(f"the buffer {name} changes, so the model may come to use their output for padding")


def _find_rows(
    blocks: FrozenBlocks, inputs: list[Tensor], costs: Tensor | None, ragged: set[tuple[int, ...]]
) -> RowLayout:
    rows = RowLayout.from_inputs(inputs, blocks.mask, costs)
    if not rows.padded and any(tuple(tensor.shape) in ragged for tensor in inputs):
        raise Unshared("their inputs are padded. Pass attention_mask, or return the lengths from sample_costs")
    return rows


def _test_alone(
    audit: Audit, rows: RowLayout | None, inputs: list[Tensor], outputs: list[Tensor]
) -> tuple[RowLayout | None, list[Tensor], Trace]:
    """Run the blocks alone, on the batch or on two of its samples. Return the layout, an example and its trace."""
    model, blocks = audit.model, audit.blocks
    lengths = rows.find_lengths(inputs, audit.costs) if rows else [0]
    shortest, *_, longest = sorted(range(max(len(lengths), 2)), key=lambda row: lengths[row % len(lengths)])
    example = rows.select_row(inputs, shortest, lengths[shortest]) if rows else inputs
    saved = SavedState(audit.context.task, model)
    alone, trace = blocks.record(model, example)
    if saved.restore():
        raise Unshared("the forward pass changes an attribute or adds a hook before they end")
    blocks.require_trace(model, list_held(model), example, trace)
    if rows is None:
        require_close(alone, outputs, audit.tolerance, "they give another output in each pass")
        return None, example, trace
    rows = rows.with_outputs(outputs, alone)
    if any(output.shape[:1] != (len(lengths),) for output in outputs):
        raise Unshared(NO_ROWS)
    other, other_trace = blocks.record(model, rows.select_row(inputs, longest, lengths[longest]))
    if trace.reads_table or other_trace.reads_table:  # a replay would round differently if earlier passes make it
        raise Unshared("they read a tensor that is neither a parameter nor a buffer. Use register_buffer")
    for row, own in ((shortest, alone), (longest, other)):
        require_close(own, rows.select_outputs(outputs, row, lengths[row]), audit.tolerance, BATCH_DEPENDENT)
    return rows if rows.padded else _try_groups(audit, rows, inputs, outputs), example, trace


def _try_groups(audit: Audit, rows: RowLayout, inputs: list[Tensor], outputs: list[Tensor]) -> RowLayout:
    """Return the layout with groups, if a sample gets the same bits at each place of one and beside any others."""
    size = _choose_group(audit.context)
    alone = [rows.select_row(inputs, row, 0) for row in range(rows.count_rows(inputs))]
    with suppress(Unshared):
        mixed, copies = (
            audit.blocks.record(audit.model, rows.stack_rows(each, size))[0] for each in (alone, alone[:1])
        )
        require_close(mixed, [each[torch.arange(size) % len(alone)] for each in outputs], audit.tolerance, "")
        require_close(copies, [each[:1].expand_as(each) for each in mixed], 0, "")
        return replace(rows, group=size, group_shapes=tuple(tensor.shape for tensor in alone[0]))
    return rows


def _choose_group(context: Context) -> int:
    assert context.task._compute.frozen_cache is not None
    return min(context.task._compute.frozen_cache.batch_size, MAX_GROUP[context.device.type != "cpu"])


def _load_example(context: Context, split: Split, indices: Tensor) -> tuple[Any, set[tuple[int, ...]]]:
    """Return a batch, and the shapes of its tensors that are padded. Raises Unshared if it is random."""
    data, collate = context.whole_dataset(split), context.get_collate(split)
    with seed_rngs(0, context.device), mute_logging():
        before = save_rngs()
        batch, again = (collate(samples := load_samples(data, indices)) for _ in range(2))
        if save_rngs() != before or [*encode_content(batch)] != [*encode_content(again)]:
            raise Unshared(RANDOM_INPUTS)
        alone = zip(list_shapes(batch), *(list_shapes(collate([sample])) for sample in samples), strict=False)
        ragged = {tuple(shape) for shape, *own in alone if any(each[1:] != shape[1:] for each in own)}
    return move_batch(batch, context.device), ragged


def _require_gain(found: Found, size: int, visits: float, context: Context, *, is_padded: bool) -> None:
    """Raise Unshared unless the cache should pay. `visits` of each sample is 0 where whole batches are stored."""
    if found.products < MIN_SHARE * found.all_products:
        share = found.products / found.all_products
        raise Unshared(f"the blocks that can be reused are only {share:.0%} of a forward pass, since {found.obstacle}")
    assert context.task._compute.frozen_cache is not None
    plain, watching = found.products / size, len(found.steps) * PRODUCTS_PER_STEP[context.device.type != "cpu"]
    cached = watching / context.task._compute.frozen_cache.batch_size
    if visits:
        fixed = 2 * watching + PRODUCTS_PER_WEIGHT * sum(step.weights for step in found.steps)
        cached += (plain + fixed / (1 if is_padded else _choose_group(context))) / visits
    if plain < MIN_GAIN * cached:
        raise Unshared("they are too small, or the run is too short, for a cache to pay")
