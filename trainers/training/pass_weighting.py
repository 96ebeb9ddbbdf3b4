"""The weights that make the passes of a batch that does not fit give the whole batch's result, or a refusal.

The batch itself cannot be run, so several batches of a pass's size are compared with their parts. A process does that
once for each model.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from math import isclose, isfinite
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from ripieno._shared.pass_sizes import TRAINING
from ripieno._shared.run_logging.scope import mute_logging
from ripieno.trainers.data.batch_collation import map_batch
from ripieno.trainers.data.sharded_dataset import count_random_access
from ripieno.trainers.errors import TrainersError
from ripieno.trainers.rng_seeding import seed_rngs
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tensors.device_transfer import Scalar
from ripieno.trainers.training.batch_division import DivisionRefused, is_out_of_memory
from ripieno.trainers.training.batch_inspection import find_batch_dependence
from ripieno.trainers.training.division_comparison import (
    LOSS,
    PAIRS,
    RANDOM,
    DivisionOutcomes,
    Means,
    compare_means,
    find_weights,
    try_pass,
)
from ripieno.trainers.training.mean_denominators import MeanId, watch_denominators

if TYPE_CHECKING:
    from ripieno.trainers.training.worker_context import Context

COMPARISONS = 8
MAX_COMPARED_SAMPLES = 16
TOTAL, EACH = "Total ", "Each "
"""Prefixes of values that stand for other metrics than means, so that their passes cannot be weighted."""

SHARE_TOLERANCE = 5e-3  # a sum of class weights may have 16 bits


@dataclass(frozen=True, slots=True)
class DividedWork:
    """A computation whose batches do not fit.

    Attributes:
        kind: `TRAINING` or `EVALUATION`.
        name: The task's method that it calls.
        compute: Gets the indices of some samples, and their batch.
        fix: The advice in a refusal. `{size}` stands for the samples that fit.
        is_builtin: No code of the user's computes the means.
    """

    context: Context
    module: nn.Module
    split: Split
    kind: str
    name: str
    compute: Callable[[Tensor, Any], Means]
    fix: str
    is_builtin: bool
    has_gradients: bool = False

    @property
    def size(self) -> int:
        return self.context.division.sizes[self.kind]

    def refuse(self, cause: str) -> DivisionRefused:
        return self.context.division.refuse(self.kind, cause, self.fix.format(size=self.size))

    def choose_weights(self, indices: Tensor) -> Mapping[str, Sequence[MeanId]]:
        """Return for each value the means whose denominators weigh its passes. Without any, the task's weights do.

        In a gang, the first call is collective, and all ranks must give the same samples.

        Raises:
            DivisionRefused: No weights give the result of a whole batch.
        Cost: At the first call, about 40 passes.
        """
        division, dependence = self.context.division, find_batch_dependence(self.module)
        key: tuple[object, ...] = self.name, self.kind, self.split, type(self.module), self.module.training, dependence
        if (chosen := division.verdicts.get(key)) is None:
            with seed_rngs(0, self.context.device), mute_logging():
                comparisons = self._compare_batches(indices, dependence if self.kind == TRAINING else "")
            verdicts = {name: self._judge(name, own) for name, own in comparisons.items()}
            chosen = {name: means for name, means in verdicts.items() if means}
            if comparisons or self.size == 1:  # a diverged model shows nothing
                division.verdicts[key] = chosen
        if chosen:
            division.record_weighting(self.kind)
        return chosen

    def _compare_batches(self, indices: Tensor, dependence: str) -> dict[str, list[tuple[int, DivisionOutcomes]]]:
        """Return the comparisons of each value in which it is finite, each with its number of samples."""
        found: dict[str, list[tuple[int, DivisionOutcomes]]] = {}
        fitting = partial(self._load(indices[: self.size]), slice(None))  # a refusal must name a size that fits
        try_pass(self.module, fitting, has_gradients=self._has_gradients, owners=[self.context.task])
        if dependence:
            raise self.refuse(dependence)
        if self.size == 1 and self.is_builtin and self.context.ranks:
            return found  # if a pair did not fit, the other ranks would wait
        try:
            for batch in self._draw_batches(indices):
                for name, outcomes in self._compare_batch(batch).items():
                    if isfinite(outcomes.whole.loss):
                        found.setdefault(name, []).append((len(batch), outcomes))
        except TrainersError:
            raise
        except Exception as error:
            if not is_out_of_memory(error):
                raise self.refuse(f"a smaller batch raises {type(error).__name__}: {error}".rstrip(".")) from error
            if self.size > 1:
                raise
            if not (self.is_builtin or found):
                unknown = f"two samples do not fit either, so it is unknown whether {self.name} treats each by itself"
                raise self.refuse(unknown) from error
        return found

    def _draw_batches(self, indices: Tensor) -> list[Tensor]:
        """Draw from these samples. In training, every other batch is from the whole split, which has all kinds."""
        generator = torch.Generator().manual_seed(0)
        size = min(max(self.size, 2), MAX_COMPARED_SAMPLES, len(indices))
        batches = [indices[torch.randperm(len(indices), generator=generator)[:size]] for _ in range(COMPARISONS)]
        if self.kind == TRAINING:
            count = count_random_access(self.context.dataset(self.split))
            batches[1::2] = torch.randint(count, (COMPARISONS // 2, size), generator=generator)
        if self.size > size < len(indices):  # a loss on the k hardest samples is a plain mean in a smaller batch
            batches[0] = indices[torch.randperm(len(indices), generator=generator)[: self.size]]
        return batches

    def _load(self, indices: Tensor) -> Callable[[slice], Means]:
        """Load samples once, since transforms may be random. Return `compute` for any part of them."""
        samples, collate = self.context.load_samples(self.split, indices)
        return lambda part: self.compute(indices[part], collate(map_batch(samples[part], _copy_leaf)))

    @property
    def _has_gradients(self) -> bool:
        return self.has_gradients and not self.context.ranks

    def _compare_batch(self, indices: Tensor) -> dict[str, DivisionOutcomes]:
        cut = max(len(indices) // 3, 2) if len(indices) > 3 else 1  # a loss that calls squeeze() fails on one sample
        parts = [slice(None), slice(cut), slice(cut, None)]
        return compare_means(
            self.module,
            self._load(indices),
            parts,
            sizes=[len(indices[part]) for part in parts],
            has_gradients=self._has_gradients and self.size > 1,
            owners=[self.context.task],
        )

    def _judge(self, name: str, sized: Sequence[tuple[int, DivisionOutcomes]]) -> list[MeanId]:
        comparisons = [outcomes for _, outcomes in sized]
        if all(outcomes.has_pairs for outcomes in comparisons):
            raise self.refuse(f"in {self.name}, {PAIRS}")
        # In 16 bits, rounding can change a predicted class.
        weights = find_weights(comparisons, len(comparisons) // 4 if comparisons[0].is_coarse else 0)
        if name.startswith((TOTAL, EACH)):
            weights = [mean for mean in weights if mean is None]
        if not weights:
            is_random = self.kind == TRAINING and any(outcomes.is_random for outcomes in comparisons)
            raise self.refuse(RANDOM if is_random else self.describe_dependence(name))
        is_declared = self.is_builtin or any(outcomes.whole.weight != size for size, outcomes in sized)
        if None in weights and is_declared and not any(outcomes.has_class_weights for outcomes in comparisons):
            return []
        # A denominator is also right for a class or a length that these batches lack.
        return [mean for mean in weights if mean is not None]

    def describe_dependence(self, name: str) -> str:
        value = self.name if self.kind == TRAINING else f"{name!r} of {self.name}"
        return (
            f"{value} is not a weighted mean of its values for a batch's parts, as with in-batch negatives, unmasked "
            "padding, a sum, or terms with different denominators"
        )


def _copy_leaf(leaf: Any) -> Any:
    """Copy a part of a sample. `deepcopy` would copy all the data behind a tensor's row."""
    return leaf.detach().clone() if isinstance(leaf, Tensor) else deepcopy(leaf)


class PassWeights:
    """The weights of one batch's passes for one value: the denominators of its means.

    Args:
        keeps_weights: They must be proportional to the task's, which the user has chosen for passes of another size.
    """

    def __init__(self, work: DividedWork, name: str, means: Sequence[MeanId], *, keeps_weights: bool = False) -> None:
        self._work, self._name, self._means, self._keeps_weights = work, name, means, keeps_weights
        self._proportions: list[float] = []

    def run_loss(self, forward: Callable[[], tuple[Tensor, Scalar]]) -> tuple[Tensor, float, float]:
        """Run a pass. Return its loss, its weight in the batch, and the task's weight."""
        with watch_denominators() as watch:
            loss, declared = forward()
        return loss, self.weigh(watch.list_denominators(), float(loss.detach()), float(declared)), float(declared)

    def weigh(self, denominators: Mapping[MeanId, Scalar], value: float, declared: float) -> float:
        """Return a pass's weight. Raises DivisionRefused if its means would need different weights."""
        if not declared or not (value or self._means[0] in denominators):
            return 0.0
        if any(mean not in denominators for mean in self._means):
            raise self._work.refuse(self._work.describe_dependence(self._name))
        weights = [float(torch.as_tensor(denominators[mean]).detach()) for mean in self._means]
        weights += [declared] if self._keeps_weights else []
        if total := sum(weights):
            proportions = [weight / total for weight in weights]
            self._proportions = self._proportions or proportions
            pairs = zip(proportions, self._proportions, strict=True)
            if not all(isclose(own, first, rel_tol=SHARE_TOLERANCE) for own, first in pairs):
                raise self._work.refuse(self._work.describe_dependence(self._name))
        return weights[0]


def weigh_training_passes(
    context: Context,
    module: nn.Module,
    split: Split,
    indices: Tensor,
    forward: Callable[[Tensor, Any], tuple[Tensor, Scalar]],
    *,
    fix: str,
    has_gradients: bool = True,
    keeps_weights: bool = False,
) -> PassWeights | None:
    """Return the weights of a training batch's passes, or None if the task's are right. Raises DivisionRefused."""

    def compute(part: Tensor, batch: Any) -> Means:
        return {LOSS: forward(part, batch)}

    task = context.task
    name = f"{type(task).__name__}.loss()"
    work = DividedWork(context, module, split, TRAINING, name, compute, fix, not task._has_custom_loss, has_gradients)
    means = work.choose_weights(indices).get(LOSS)
    return PassWeights(work, LOSS, means, keeps_weights=keeps_weights) if means else None
