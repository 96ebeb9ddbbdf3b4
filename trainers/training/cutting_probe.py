"""The measurements and comparisons that show whether passes by length are faster, and leave a result unchanged."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import dropwhile, islice, pairwise
from math import inf, prod
from typing import TYPE_CHECKING, Any, TypeAlias

import torch
from torch import Tensor, nn

from ripieno._shared.pass_planning.pass_estimation import Collation, Padding, infer_collation
from ripieno.trainers.data.batch_collation import CPU
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tensors.safetensors_encoding import same_bits
from ripieno.trainers.training.batch_cutting import BatchCutter
from ripieno.trainers.training.batch_inspection import LEFT_PADDING, has_label_after_padding, list_arrays, list_shapes
from ripieno.trainers.training.dataset_costs import SampleCosts
from ripieno.trainers.training.division_comparison import (
    PAIRS,
    DivisionOutcomes,
    Means,
    compare_means,
    try_pass,
)

if TYPE_CHECKING:
    from ripieno.trainers.training.worker_context import Context

PROBED_SAMPLES = 16
COMPARISONS = 3

CALL_FLOPS = {True: 4e6, False: 2e9}
"""The overhead of a module's call, in operations. True stands for one thread of a CPU, and False for a GPU."""

MIN_FIXED_TOKENS = {True: 16, False: 256}
"""The tokens that take as long as reading the weights, likewise."""

OWN_CALLS = 8  # the work around a pass, such as collation, in calls of a module

Compute: TypeAlias = Callable[[int, Any], Means]
"""Computes the means of a batch of the given size."""


class Obstacle(Exception):
    """The reason to keep the plain batches."""


def probe_collation(context: Context, split: Split, costs: SampleCosts, samples: Tensor) -> Collation:
    """Collate samples of all lengths. The data's longest shows whether the task truncates. Raises Obstacle."""
    ordered = samples[costs[samples].argsort(stable=True)].tolist()
    probed = [*ordered[:: max(1, len(ordered) // PROBED_SAMPLES)], *(costs.longest.tolist() or ordered[-1:])]

    def measure(*indices: int) -> tuple[int, int]:
        shapes = list(list_shapes(context.to(CPU).batch(split, torch.tensor(indices))))
        return sum(map(prod, shapes)), max((size for shape in shapes for size in shape), default=0)

    sizes, widths = zip(*map(measure, probed), strict=True)
    pair_size, _ = measure(probed[sizes.index(min(sizes))], probed[sizes.index(max(sizes))])
    collation = infer_collation(costs[torch.tensor(probed)].tolist(), sizes, pair_size, max(widths))
    if collation.padding is Padding.FIXED:
        raise Obstacle("all samples have the same cost, or Task.collate gives them the same size")
    if collation.padding is Padding.NONE and not collation.is_known:
        raise Obstacle("Task.collate does not pad, and Task.sample_costs does not tell a batch's size")
    return collation


def require_kept_order(context: Context, split: Split, samples: Sequence[int]) -> None:
    """Raise Obstacle if the collation sorts two samples, since the rows of other passes would be in another order."""
    for pair in map(torch.tensor, islice(pairwise(samples), PROBED_SAMPLES // 2)):  # a pair may tie in the sort's key
        first, second = (list_arrays(context.to(CPU).batch(split, part)) for part in (pair, pair.flip(0)))
        if all(one.tolist() == other.tolist() for one, other in zip(first, second, strict=True)):
            raise Obstacle("Task.collate sorts the samples")


def _count_weights(module: nn.Module) -> int:
    """Return the number of a layer's own weights that it multiplies with each token."""
    if isinstance(module, nn.Embedding | nn.EmbeddingBag):
        return 0
    return sum(parameter.numel() for parameter in module.parameters(recurse=False))


def estimate_fixed_cost(device: torch.device, calls: float, weights: float, repeats: float = 1.0) -> float:
    """Return the cost of a pass besides its tokens, in tokens. It uses no measured time, so runs replay.

    Args:
        calls: The calls of modules in a pass.
        weights: The weights that are multiplied with each token.
        repeats: How often a pass reads them, as in generating text.
    """
    on_cpu = device.type == "cpu"
    flops = CALL_FLOPS[on_cpu] * (torch.get_num_threads() if on_cpu else 1) * (calls + OWN_CALLS)
    return MIN_FIXED_TOKENS[on_cpu] * repeats + flops / (2 * weights) if weights else inf


def bound_fixed_cost(device: torch.device, module: nn.Module) -> float:
    """Return a low estimate of `measure_fixed_cost` that needs no pass."""
    return estimate_fixed_cost(device, 0, sum(map(_count_weights, module.modules())))


def measure_fixed_cost(
    context: Context, module: nn.Module, compute: Compute, batches: Sequence[Any], *, is_cached: bool
) -> float:
    """Return `estimate_fixed_cost` for the layers whose inputs differ between two batches of one sample.

    Args:
        is_cached: The layers before the first trained one take their output from the cache of frozen blocks.
    Raises:
        Obstacle: A pass changes a buffer.
    """
    inputs: list[Counter[nn.Module]] = []
    calls: Counter[nn.Module] = Counter()

    def note_input(layer: nn.Module, args: Any, kwargs: Any) -> None:
        inputs[-1][layer] += sum(map(prod, list_shapes([args, kwargs])))
        calls[layer] += 1

    def run(batch: Any) -> Means:
        before = {name: buffer.clone() for name, buffer in module.named_buffers()}
        means = compute(1, batch)
        for name, buffer in module.named_buffers():
            if name in before and not same_bits(buffer, before[name]):
                raise Obstacle(f"each pass changes the buffer {name!r}")
        return means

    with ExitStack() as stack:
        stack.enter_context(torch.compiler.set_stance("force_eager"))
        for layer in module.modules():
            if not isinstance(layer, torch.jit.ScriptModule):
                stack.enter_context(layer.register_forward_pre_hook(note_input, with_kwargs=True))
        for batch in batches:
            inputs.append(Counter())
            try_pass(module, partial(run, batch), has_gradients=False, owners=[context.task])
    layers = dropwhile(lambda one: is_cached and not any(p.requires_grad for p in one.parameters(False)), calls)
    weights = sum(_count_weights(layer) for layer in layers if inputs[0][layer] != inputs[1][layer])
    per_pass = calls.total() / len(batches)
    return estimate_fixed_cost(context.device, per_pass, weights, per_pass / max(len(calls), 1))


def choose_triples(cutter: BatchCutter, passes: Sequence[Tensor], *, are_short: bool = False) -> list[Tensor]:
    """Return triples of one long and two shorter samples. If possible, each fits in the largest plain pass.

    Args:
        are_short: Leave out the longer half of the lengths.
    """
    samples = torch.cat([*passes, cutter.costs.longest])
    by_length = dict(zip(cutter.measure(samples), samples.tolist(), strict=True))
    lengths = sorted(by_length)
    lengths = lengths[: max(len(lengths) // 2, 2 * COMPARISONS)] if are_short else lengths
    limit = max(max(map(cutter.count_tokens, passes)) / 3, *lengths[:3])
    fitting = torch.tensor([by_length[length] for length in lengths if length <= limit])
    last = len(fitting) - 1
    numbers = range(min(COMPARISONS, len(fitting) // 2))
    return [fitting[[last - number, number * last // 8, 1 + number * last // 8]] for number in numbers]


def choose_extremes(cutter: BatchCutter, passes: Sequence[Tensor]) -> Tensor:
    """Return the longest and the shortest sample. A model may treat long batches differently, as by cropping them."""
    samples = torch.cat([*passes, cutter.costs.longest])
    return samples[cutter.costs[samples].argsort(stable=True)[[-1, 0]]]


def compare_cuts(
    context: Context,
    module: nn.Module,
    split: Split,
    compute: Compute,
    batches: Sequence[Tensor],
    *,
    has_gradients: bool = False,
    finds_means: bool = False,
) -> Mapping[str, Sequence[DivisionOutcomes]]:
    """Compare batches, each in descending order of length, with their two parts. Return each value's outcomes.

    Args:
        finds_means: Also find the outcomes' `means`, and look for samples that are compared with each other.
    Raises:
        Obstacle: A value is not the mean of the parts' values, with the task's weights.
    """
    found: dict[str, list[DivisionOutcomes]] = {}
    for samples in batches:
        cut = max(len(samples) // 3, 1)
        loaded = [(len(part), context.batch(split, part)) for part in (samples, samples[:cut], samples[cut:])]
        if any(has_label_after_padding(batch) for _, batch in loaded):
            raise Obstacle(LEFT_PADDING)
        compared = compare_means(
            module,
            lambda sized: compute(*sized),
            loaded,
            sizes=[size for size, _ in loaded] if finds_means else (),
            has_gradients=has_gradients,
            owners=[context.task],
            fixes_noise=False,
        )
        for name, outcomes in compared.items():
            if outcomes.obstacle or outcomes.has_pairs:
                raise Obstacle(outcomes.obstacle or PAIRS)
            weights = [part.weight for part in outcomes.parts]
            if not all(weights) and outcomes.whole.weight == sum(weights):
                found.setdefault(name, [])
            elif outcomes.fits(None):
                found.setdefault(name, []).append(outcomes)
            else:
                raise Obstacle(
                    "Task.loss of a batch is not the weighted mean of its parts' losses, as with in-batch negatives, "
                    "unmasked padding or random transforms. For a mean over tokens, return Weighted(loss, tokens)"
                )
    return found
