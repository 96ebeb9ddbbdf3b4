"""Learning of the scalar coefficients that combine many models, using a closed-form gradient.

A step takes one forward and backward pass, however many models are combined: first g = ∂loss/∂weights [P], then each
coefficient's gradient by dot products with g. The m models never enter the autograd graph.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import StrEnum
from math import inf, isfinite
from typing import Protocol, TypeVar

from torch import Tensor, nn

from ripieno.trainers.optimizing.optimizer_construction import make_optimizer, step_once

Batch_contra = TypeVar("Batch_contra", contravariant=True)


class Combination(Protocol):
    """Flat weights [P] as a differentiable function of n float64 coefficients. Methods do not modify arguments."""

    def start(self) -> Tensor:
        """Return the initial coefficients."""

    def combine(self, scalars: Tensor) -> Tensor:
        """Return the combined weights [P] as a new tensor."""

    def backpropagate(self, scalars: Tensor, gradient: Tensor) -> Tensor:
        """Return ∂loss/∂scalars [n], given `gradient` = ∂loss/∂weights [P]. It is zero for a fixed coefficient."""

    def project(self, scalars: Tensor) -> Tensor:
        """Project the coefficients onto their bounds, if any."""


class Objective(Protocol[Batch_contra]):
    """The loss that the combined weights should minimize."""

    def loss_and_gradient(self, weights: Tensor, batch: Batch_contra) -> tuple[float, Tensor]:
        """Return the loss of flat weights [P] on a batch, and its gradient [P]."""

    def score(self, weights: Tensor) -> float:
        """Return the score used to select coefficients, such as the loss on all data. Lower is better."""


class Keep(StrEnum):
    """The coefficients to return, provided that they beat the initial ones."""

    LAST = "last"
    BEST = "best"  # the best of the evaluated coefficients


@dataclass(frozen=True, slots=True)
class CoefficientSettings:
    """AdamW settings for learning coefficients.

    Attributes:
        weight_decay: Decoupled decay of every coefficient toward 0.
        evaluate_every: With BEST, steps between evaluations. The last step is always evaluated.
        decay_steps: If set, the learning rate falls linearly to 0 over this many steps.
    """

    lr: float = 0.02
    betas: tuple[float, float] = (0.5, 0.999)
    weight_decay: float = 0.0
    keep: Keep = Keep.LAST
    evaluate_every: int = 1
    decay_steps: int = 0


@dataclass(frozen=True, slots=True)
class LearnedCoefficients:
    """The result of learning coefficients.

    Attributes:
        scalars: The selected coefficients, float64 [n].
        before, after: Scores of the initial and the selected coefficients.
        better: The selected coefficients are not the initial ones.
        steps: Steps taken.
    """

    scalars: Tensor
    before: float
    after: float
    better: bool
    steps: int


def learn_coefficients[Batch](
    combination: Combination, objective: Objective[Batch], batches: Iterable[Batch], settings: CoefficientSettings
) -> LearnedCoefficients:
    """Take one projected AdamW step on the coefficients per batch. `batches` covers all epochs.

    The initial coefficients are kept unless others score better. A non-finite loss or gradient ends learning with the
    best coefficients evaluated so far.

    Cost: Per step, one `combine`, one model gradient and one `backpropagate`.
    Source: Li et al. 2023, arXiv:2302.10911, which keeps m models in the autograd graph; the closed form is ours.
    """
    first = combination.start()
    before = objective.score(combination.combine(first))
    kept, after = first, before if isfinite(before) else inf
    scalars, steps, evaluations = first, 0, 0
    for learned in iter_coefficients(combination, objective, batches, settings):
        if learned is None:
            return LearnedCoefficients(kept, before, after, kept is not first, steps)
        scalars, steps = learned, steps + 1
        if settings.keep is Keep.BEST and steps % settings.evaluate_every == 0:
            kept, after = _select_better(combination, objective, scalars, kept, after)
            evaluations = steps
    if evaluations != steps:
        kept, after = _select_better(combination, objective, scalars, kept, after)
    return LearnedCoefficients(kept, before, after, kept is not first, steps)


def iter_coefficients[Batch](
    combination: Combination, objective: Objective[Batch], batches: Iterable[Batch], settings: CoefficientSettings
) -> Iterator[Tensor | None]:
    """Yield the coefficients after each projected AdamW step. A non-finite loss or gradient yields None, and ends."""
    parameter = nn.Parameter(combination.start().clone())
    adamw = {"lr": settings.lr, "betas": settings.betas, "weight_decay": settings.weight_decay, "foreach": False}
    optimizer = make_optimizer({"name": "adamw", **adamw}, [parameter])
    for step, batch in enumerate(batches):
        scalars = parameter.detach()
        loss, gradient = objective.loss_and_gradient(combination.combine(scalars), batch)
        parameter.grad = combination.backpropagate(scalars, gradient)
        if not isfinite(loss) or not bool(parameter.grad.isfinite().all()):
            yield None
            return
        if settings.decay_steps:
            optimizer.param_groups[0]["lr"] = settings.lr * (1 - step / settings.decay_steps)
        step_once(optimizer)
        parameter.data = combination.project(parameter.detach())
        yield parameter.detach().clone()


def _select_better[Batch](
    combination: Combination, objective: Objective[Batch], scalars: Tensor, kept: Tensor, after: float
) -> tuple[Tensor, float]:
    score = objective.score(combination.combine(scalars))
    return (scalars, score) if score < after else (kept, after)
