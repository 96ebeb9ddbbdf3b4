"""aTLAS: a merge whose task vector coefficients are learned on training data."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
import torch
from torch import Tensor

from ripieno.trainers.hooks.sparsity_masks import mask_merge
from ripieno.trainers.merging.method_registry import ATLAS, atlas_options
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.optimizing.merge_coefficient_learning import CoefficientSettings, Keep, learn_coefficients
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.divided_evaluation import compute_mean_loss
from ripieno.trainers.training.divisible_batches import load_divisible, run_divisible_backward
from ripieno.trainers.training.epoch_batches import count_blocks, get_block
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import BUFFER, PARAMETERS, Layout

HOLDOUT_SAMPLES = 1000  # held-out training samples for selecting the best coefficients
EVALUATIONS = 5


class AtlasParams(msgspec.Struct, frozen=True):
    """The number of sources, the options that override `atlas_options`, and the model arguments."""

    sources: int
    options: dict[str, Any]
    model: dict[str, Any]


def run_atlas(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Merge the flat inputs "source.<n>" into "base", and output "weights" with the base's buffers.

    Metrics:
        loss_before, loss_after: On held-out training samples, if there are enough to hold some out.
        better: 0 if no coefficients beat the base, which is then the output.
    Raises:
        OptionInvalid, WeightsMismatch.
    Cost: Each step is one forward and backward pass, plus one pass over all task vectors.
    """
    request = msgspec.convert(params, AtlasParams)
    model = context.model(request.model)
    base, sources = inputs["base"], [inputs[f"source.{number}"] for number in range(request.sources)]
    for name, value in inputs.items():
        model.layout.require_fits(name, value)
    combination = Atlas(model.layout, base[PARAMETERS], [source[PARAMETERS] for source in sources])
    objective = TrainingObjective(context, request.model, base)
    options = atlas_options(**ATLAS.options(request.options))
    settings = CoefficientSettings(
        lr=options.lr,
        betas=(0.9, 0.999),
        weight_decay=options.weight_decay,
        keep=Keep.BEST,
        evaluate_every=max(1, options.steps // EVALUATIONS),
    )
    with context.randomness():  # also seeds random augmentation of the samples
        learned = learn_coefficients(
            combination, objective, objective.batches(options.steps, options.batch_size), settings
        )
    buffers = {name: tensor.clone() for name, tensor in base.items() if name.startswith(BUFFER)}
    weights: Tensors = {**base, **buffers, PARAMETERS: combination.combine(learned.scalars)}
    weights = mask_merge(model.layout, weights, [model.layout.view_untied_state(s) for s in sources], context.task)
    return {"weights": weights}, {
        "loss_before": learned.before,
        "loss_after": learned.after,
        "better": float(learned.better),
    }


@dataclass(frozen=True, slots=True)
class TrainingObjective:
    """The training loss as a function of flat parameters, in eval mode with the base's buffers."""

    context: Context
    arguments: Mapping[str, Any]
    base: Tensors

    def loss_and_gradient(self, weights: Tensor, batch: Any) -> tuple[float, Tensor]:
        model = self.context.model(self.arguments)
        model.load({**self.base, PARAMETERS: weights})
        model.module.eval()
        with self.context.randomness():
            loss = run_divisible_backward(self.context, model.module, batch)
        return loss, model.take_gradient()[PARAMETERS]

    def score(self, weights: Tensor) -> float:
        """Return the mean loss over the last samples of the first epoch."""
        model = self.context.model(self.arguments)
        model.load({**self.base, PARAMETERS: weights})
        model.module.eval()
        last = self.context.order(0)[-HOLDOUT_SAMPLES:]
        with self.context.evaluation_mode():
            return compute_mean_loss(self.context, model.module, Split.TRAIN, last)

    def batches(self, steps: int, batch_size: int) -> Iterator[Any]:
        """Yield training batches, excluding the held-out samples if enough others remain."""
        samples = self.context.samples(Split.TRAIN)
        training_samples = samples - HOLDOUT_SAMPLES if samples > 2 * HOLDOUT_SAMPLES else samples
        kept = self.context.order(0)[:training_samples]
        per_epoch = count_blocks(training_samples, batch_size)
        for step in range(steps):
            yield load_divisible(self.context, Split.TRAIN, get_block(kept, step % per_epoch, batch_size))


class Atlas:
    """The `Combination` θ₀ + Σᵢ Λᵢ·τᵢ, with one scalar per task vector and parameter tensor.

    The scalars are a flattened [models, tensors] matrix. They start at zero, which gives the base bit for bit. One
    model with all ones gives that model, up to rounding. Frozen parameters are excluded.

    Args:
        layout: Positions of the tensors in the flat vector.
        base, models: Flat [P] tensors of the layout's dtype. Not modified.
    Cost: one copy of all task vectors; `combine` and `backpropagate` each make one pass over them.
    Source: Zhang et al. 2024, arXiv:2407.02880. We add the closed-form gradient ∂/∂Λᵢₜ = gₜ·τᵢₜ.
    """

    def __init__(self, layout: Layout, base: Tensor, models: Sequence[Tensor]) -> None:
        self._base = base
        self._deltas = torch.stack(list(models)).sub_(base)  # [m, P]
        self._sizes = [piece.size for piece in layout.pieces]

    def start(self) -> Tensor:
        return torch.zeros(len(self._deltas) * len(self._sizes), dtype=torch.float64)

    def coefficients(self, scalars: Tensor) -> Tensor:
        """Return Λ as [models, tensors]."""
        return scalars.view(len(self._deltas), len(self._sizes))

    def combine(self, scalars: Tensor) -> Tensor:
        weights = self._base.clone()
        for coefficients, delta in zip(self.coefficients(scalars).tolist(), self._deltas, strict=True):
            for coefficient, part, step in self._zip_blocks(coefficients, weights, delta):
                if coefficient != 0:
                    part.add_(step, alpha=coefficient)
        return weights

    def backpropagate(self, scalars: Tensor, gradient: Tensor) -> Tensor:
        slopes = [
            torch.stack([torch.dot(g, step) for g, step in zip(self._split(gradient), self._split(delta), strict=True)])
            for delta in self._deltas
        ]
        return torch.stack(slopes).double().reshape(-1)

    def project(self, scalars: Tensor) -> Tensor:
        return scalars

    def _split(self, flat: Tensor) -> Sequence[Tensor]:
        return flat.split_with_sizes(self._sizes)

    def _zip_blocks(
        self, coefficients: Sequence[float], first: Tensor, other: Tensor
    ) -> Sequence[tuple[float, Tensor, Tensor]]:
        return list(zip(coefficients, self._split(first), self._split(other), strict=True))
