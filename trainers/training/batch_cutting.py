"""Passes of samples with similar lengths. They depend only on a batch's samples, so runs replay and resume."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from math import fsum
from typing import TYPE_CHECKING, TypeAlias

import torch
from torch import Tensor

from ripieno._shared.pass_planning.pass_estimation import (
    FIXED_SHARE,
    ROWS_OVER_BATCH_SIZE,
    SHARDED_FIXED_SHARE,
    Collation,
    Padding,
)
from ripieno._shared.pass_planning.rebatching import PassModel, predict_time, propose_plans
from ripieno._shared.pass_planning.step_planning import MIN_GAIN
from ripieno.trainers.training.dataset_costs import SampleCosts
from ripieno.trainers.training.epoch_batches import split_into_micro_batches

if TYPE_CHECKING:
    from ripieno.trainers.distributed.rank_collectives import Ranks

Parts: TypeAlias = list[list[Tensor]]
"""The samples of each micro-batch of each rank."""

_propose_cached = lru_cache(maxsize=128)(propose_plans)  # a batch that is loaded ahead is cut at every step


def split_plainly(indices: Tensor, micro_batch_size: int | None, ranks: Ranks | None) -> Parts:
    """Return the micro-batches of a step that is not cut."""
    if ranks is None:
        return [split_into_micro_batches(indices, micro_batch_size)]
    return [replace(ranks, rank=rank).split_step(indices, micro_batch_size) for rank in range(ranks.size)]


@dataclass(frozen=True, slots=True)
class BatchCutter:
    """Groups a batch's samples by length.

    Attributes:
        fixed: The cost of a pass besides its tokens, in tokens. None stands for a share of a plain pass.
        adds_rows: A pass of short samples may have more of them than a plain pass.
        is_traced: The user's code computes the loss or a metric, so each pass needs a `WeightCheck`.
    """

    costs: SampleCosts
    collation: Collation
    fixed: float | None = None
    adds_rows: bool = True
    is_traced: bool = False

    def measure(self, indices: Tensor) -> list[float]:
        """Return the samples' collated lengths."""
        return self.collation.measure(self.costs[indices].tolist())

    def count_tokens(self, indices: Tensor) -> float:
        """Return a micro-batch's tokens with their padding."""
        return PassModel(0.0, 0.0, 0, self._is_padded).count_tokens(self.measure(indices))

    def cut(self, plain: Parts) -> Parts:
        """Form new micro-batches, none larger than the largest plain one, unless the plain ones are about as fast."""
        parts = [part for own in plain for part in own]
        indices = torch.cat(parts)
        lengths = tuple(self.measure(indices))
        tokens = [list(map(self.count_tokens, own)) for own in plain]
        ranks = len(plain)
        share = FIXED_SHARE if ranks == 1 else SHARDED_FIXED_SHARE
        model = PassModel(
            fixed=share * fsum(lengths) / len(parts) if self.fixed is None else self.fixed,
            budget=max(map(max, tokens)),
            max_rows=max(map(len, parts)) * (ROWS_OVER_BATCH_SIZE if self.adds_rows and self.collation.is_known else 1),
            is_padded=self._is_padded,
        )
        speeds = (1.0,) * ranks
        plain_time = predict_time([[model.fixed + count for count in own] for own in tokens], speeds, ranks)
        for time, plan in _propose_cached(lengths, speeds, model, lockstep=ranks):
            if time * (1 + MIN_GAIN) <= plain_time:
                return [[indices[positions] for positions in own] for own in plan]
        return plain

    def count_saved(self, plain: Sequence[Tensor]) -> float:
        """Return the tokens that `cut` saves in one process's passes, less the fixed cost of further passes."""
        before, after = (
            fsum((self.fixed or 0.0) + self.count_tokens(part) for part in parts)
            for parts in (plain, self.cut([list(plain)])[0])
        )
        return before - after

    @property
    def _is_padded(self) -> bool:
        return self.collation.padding is not Padding.NONE
