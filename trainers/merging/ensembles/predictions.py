"""Predictions of ensemble members on the same samples, with the targets."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor
from torch.nn.functional import one_hot

from ripieno.trainers.errors import PredictionsInvalid

FOLDS = 5
"""Number of cross-validation folds."""


@dataclass(frozen=True, slots=True)
class MemberPredictions:
    """Predictions of all members, with the targets.

    Attributes:
        members: Finite float64 [members, samples, outputs]: class probabilities or regression values.
        targets: Float64 [samples, outputs]: one-hot labels or regression targets.
        is_regression: The task is regression.
        quantiles: Quantile levels, if the outputs are quantiles of one target; see `Task.quantiles`.
    """

    members: Tensor
    targets: Tensor
    is_regression: bool
    quantiles: tuple[float, ...] = ()

    @classmethod
    def from_predictions(
        cls, predictions: Sequence[Tensor], targets: Tensor, quantiles: Sequence[float] = (), *, is_soft: bool = False
    ) -> MemberPredictions:
        """Validate and stack predictions.

        Args:
            predictions: Per member, probabilities [samples, classes] or values [samples, n].
            targets: Int64 labels [samples], values [samples, n], or [samples, 1] for quantiles.
            is_soft: Floating-point targets are class probabilities, like the predictions.
        Raises:
            PredictionsInvalid: Shapes do not match, or a prediction is not finite.
        """
        shape, is_regression = predictions[0].shape, targets.is_floating_point()
        if len(shape) != 2 or any(prediction.shape != shape for prediction in predictions):
            shapes = ", ".join(str(list(prediction.shape)) for prediction in predictions)
            raise PredictionsInvalid(f"all predictions must have the same shape [samples, classes], but have {shapes}")
        if is_regression:
            if quantiles and targets.shape == (shape[0], 1) and shape[1] == len(quantiles):
                targets = targets.expand(shape)
            if targets.shape != shape:
                raise PredictionsInvalid(
                    f"predictions have shape {list(shape)}, but targets have {list(targets.shape)}"
                )
        elif targets.shape != shape[:1] or (
            len(targets) and not 0 <= int(targets.min()) <= int(targets.max()) < shape[1]
        ):
            raise PredictionsInvalid(
                f"labels must be class indices below {shape[1]}, one for each of the {shape[0]} samples"
            )
        members = torch.stack([prediction.double() for prediction in predictions])
        if not bool(members.isfinite().all()):
            raise PredictionsInvalid("predictions contain NaN or Inf")
        return cls(
            members,
            (targets if is_regression else one_hot(targets, shape[1])).double(),
            is_regression and not is_soft,
            tuple(quantiles),
        )

    def drop_fold(self, fold: int, folds: int) -> MemberPredictions:
        """Return a copy without every `folds`-th sample, starting at `fold`."""
        kept = torch.arange(len(self.targets)) % folds != fold
        return replace(self, members=self.members[:, kept], targets=self.targets[kept])
