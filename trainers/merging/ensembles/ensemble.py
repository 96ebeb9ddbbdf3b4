"""Modules that combine the predictions of several models."""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from typing import Any

import torch
from torch import Tensor, nn

from ripieno.trainers.standalone_predictor import LOGITS, VALUES, combine_logits, combine_scores
from ripieno.trainers.tasks.ensemble_interface import EnsembleBase
from ripieno.trainers.tasks.model_outputs import get_config, get_logits, is_transformers_output


class Ensemble(EnsembleBase):
    """A weighted ensemble that returns the log-probabilities log Σᵢ wᵢ·softmax(memberᵢ(x)).

    The buffer `weights` has shape [members], is non-negative, sums to 1 and starts uniform.

    Args:
        members: Classifiers with outputs [B, classes, …].
        is_regression: The members are regression models; return Σᵢ wᵢ·memberᵢ(x).
        kind: "probabilities" or "independent_logits" if the members return those. The ensemble then does too.
    """

    def __init__(self, members: Sequence[nn.Module], *, is_regression: bool = False, kind: str = "") -> None:
        super().__init__()
        self.kind = kind
        self.is_regression = is_regression
        self.members = nn.ModuleList(members)
        self.register_buffer("weights", torch.full((len(members),), 1 / len(members)))
        if hasattr(members[0], "config") and not isinstance(members[0].config, nn.Module | Tensor):
            self.config = members[0].config

    def forward(self, inputs: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Call every member with these arguments and combine the outputs.

        The result is a tensor. If transformers models are called by keywords, it has `logits` and `loss` like theirs.
        """
        positional = () if inputs is None and not args else (inputs, *args)
        outputs = [member(*positional, **kwargs) for member in self.members]
        parts = [get_logits(output) for output in outputs]
        if positional or not is_transformers_output(outputs[0]):
            return combine_scores(parts, self.weights, self.kind or (VALUES if self.is_regression else LOGITS))
        config = get_config(self)
        logits = combine_logits(parts, self.weights, config)
        if kwargs.get("labels") is None:
            return type(outputs[0])(logits=logits)
        compute_loss = import_module("transformers.loss.loss_utils").ForSequenceClassificationLoss
        return type(outputs[0])(loss=compute_loss(kwargs["labels"], logits, config), logits=logits)


class Stacked(Ensemble):
    """A stacked ensemble with per-class weights: log softmax(Σᵢ wᵢ·log softmax(memberᵢ(x)) + b).

    The buffer `weights` has shape [members + 1, outputs], with b in the last row. It starts uniform, with b = 0.

    Args:
        members: Models with outputs [B, classes], or [B, …] with `outputs` elements per sample.
        is_regression: The members are regression models; return Σᵢ wᵢ·memberᵢ(x) + b.
        kind: See `Ensemble`.
    """

    def __init__(
        self, members: Sequence[nn.Module], outputs: int, *, is_regression: bool = False, kind: str = ""
    ) -> None:
        super().__init__(members, is_regression=is_regression, kind=kind)
        self.weights = torch.full((len(members) + 1, outputs), 1 / len(members))
        self.weights[-1] = 0


class Quantiles(Stacked):
    """A `Stacked` ensemble of quantile regressors, with outputs [B, levels] in ascending order.

    Crossing quantiles are fixed by moving those below the median down and the others up, so intervals never shrink.
    """

    def __init__(self, members: Sequence[nn.Module], levels: Sequence[float]) -> None:
        super().__init__(members, len(levels), is_regression=True)
        self.below = sum(level < 0.5 for level in levels)

    def forward(self, inputs: Any = None, *args: Any, **kwargs: Any) -> Tensor:
        quantiles = super().forward(inputs, *args, **kwargs)
        downwards = quantiles.flip(1).cummin(dim=1).values.flip(1)
        return torch.cat((downwards[:, : self.below], quantiles.cummax(dim=1).values[:, self.below :]), dim=1)
