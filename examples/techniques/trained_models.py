"""Tasks whose inputs are trained models: their predictions, their weights or their statistics."""

from functools import cache
from itertools import product
from math import prod
from string import ascii_lowercase

import numpy as np
import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn import functional
from torch.utils.data import TensorDataset

from examples.techniques.digits import Digits, load_digits
from ripieno import Split, Task

LEVELS = (0.1, 0.5, 0.9)


@cache
def predict_quantiles() -> tuple[Tensor, Tensor]:
    """Return the diabetes features with the quantiles of two base models appended, [N, 10 + 6], and the targets.

    The base models see only the first 300 samples, and predict those out of fold.
    """
    from sklearn.datasets import load_diabetes
    from sklearn.ensemble import GradientBoostingRegressor
    from sklearn.linear_model import QuantileRegressor
    from sklearn.model_selection import cross_val_predict
    from sklearn.preprocessing import scale

    x, y = map(scale, load_diabetes(return_X_y=True))
    models = [QuantileRegressor(quantile=level, alpha=0.01) for level in LEVELS]
    models += [GradientBoostingRegressor(loss="quantile", alpha=q, n_estimators=10, random_state=0) for q in LEVELS]
    columns = [
        np.concatenate((cross_val_predict(model, x[:300], y[:300], cv=3), model.fit(x[:300], y[:300]).predict(x[300:])))
        for model in models
    ]
    return torch.tensor(np.column_stack((x, *columns))).float(), torch.tensor(y).float()


class QuantileMixer(nn.Sequential):
    def forward(self, inputs):
        features, base = inputs[:, :10], inputs[:, 10:]
        weights = super().forward(features).unflatten(1, (len(LEVELS), -1)).softmax(dim=2)
        return (weights * base[:, None]).sum(dim=2).sort(dim=1).values  # sorting never raises the pinball loss


class QuantileAggregation(Task):
    """Each output quantile is a mixture of all quantiles of all base models, with weights that depend on the features.

    The paper's crossing penalty is left out. Conformal calibration is part of the merge method `ensemble`.

    Source: Flexible Model Aggregation for Quantile Regression.
    """

    quantiles = LEVELS

    def model(self, width: int = 16):
        model = QuantileMixer(nn.Linear(10, width), nn.ELU(), nn.Linear(width, 2 * len(LEVELS) ** 2))
        model[2].bias.data = 3 * torch.eye(len(LEVELS)).repeat(1, 2).flatten()  # start near each level's mean
        return model

    def data(self, split: Split):
        rows = {Split.TRAIN: slice(300), Split.VALIDATION: slice(300, 370), Split.TEST: slice(370, None)}[split]
        return TensorDataset(*(part[rows] for part in predict_quantiles()))


def list_partitions(permutations: tuple[int, ...]) -> list[tuple[int, ...]]:
    """Return all ways to group axes with the same permutation. Each axis gets the position of its group's first."""
    partitions = [()]
    for axis, permutation in enumerate(permutations):
        partitions = [
            (*firsts, first)
            for firsts in partitions
            for first in (*sorted({first for first in firsts if permutations[first] == permutation}), axis)
        ]
    return partitions


class EquivariantLinear(nn.Module):
    """The most general linear map between lists of tensors [B, channels, …] that commutes with permuting their axes.

    `symmetry` gives, for each axis of each tensor, the number of the permutation that acts on it. Each partition of
    an input's and an output's axes is one basis map.
    """

    def __init__(self, symmetry: list[tuple[int, ...]], inputs: int, outputs: int) -> None:
        super().__init__()
        self.symmetry = symmetry
        self.terms = [
            (source, target, firsts)
            for source, target in product(range(len(symmetry)), repeat=2)
            for firsts in list_partitions(symmetry[source] + symmetry[target])
        ]
        scale = (len(symmetry) / len(self.terms) / inputs) ** 0.5
        self.weight = nn.Parameter(scale * torch.randn(len(self.terms), inputs, outputs))
        self.bias = nn.Parameter(torch.zeros(len(symmetry), outputs))

    def forward(self, tensors):
        results = [bias.view(-1, *[1] * len(axes)) for bias, axes in zip(self.bias, self.symmetry, strict=True)]
        for weight, (source, target, firsts) in zip(self.weight, self.terms, strict=True):
            count, shape = len(self.symmetry[source]), tensors[source].shape[2:] + tensors[target].shape[2:]
            formula, operands = "BI" + "".join(ascii_lowercase[first] for first in firsts[:count]), [tensors[source]]
            for axis, first in list(enumerate(firsts))[count:]:  # an identity ties an output axis to its group
                formula += "," + ascii_lowercase[first] + ascii_lowercase[axis]
                operands.append(torch.eye(shape[axis]).to(weight))
            term = torch.einsum(f"{formula},IO->BO{ascii_lowercase[count : len(firsts)]}", *operands, weight)
            averaged = prod(shape[first] for first in {*firsts[:count]} - {*firsts[count:]})
            results[target] = results[target] + term / averaged
        return results


SYMMETRY = [(1, 0), (1,), (2, 1)]
"""One entry each for an MLP's hidden weight, hidden bias and output weight."""


class NeuralFunctional(nn.Module):
    def __init__(self, channels: int) -> None:
        super().__init__()
        self.layer = EquivariantLinear(SYMMETRY, 1, channels)
        self.head = nn.Linear(len(SYMMETRY) * channels, 1)

    def forward(self, weights):
        hidden = self.layer([weight[:, None] for weight in weights])
        return self.head(torch.cat([part.relu().flatten(2).mean(dim=2) for part in hidden], dim=1))[:, 0]


def run_mlps(weights: list[Tensor], inputs: Tensor) -> Tensor:
    """Return the class scores [models, N, 10] of a batch of MLPs."""
    hidden, bias, output = weights
    return (inputs @ hidden.mT + bias[:, None]).relu() @ output.mT


@torch.enable_grad()
def train_model_zoo(count: int, seed: int) -> tuple[list[Tensor], Tensor]:
    """Return the weights and accuracies of small MLPs with random learning rates. It stands in for a search."""
    generator, (images, labels) = torch.Generator().manual_seed(seed), load_digits(Split.VALIDATION)
    inputs = functional.avg_pool2d(images, 2).flatten(1)
    weights = [0.2 * torch.randn(count, *shape, generator=generator) for shape in ((8, 16), (8,), (10, 8))]
    rates = 2 * torch.rand(count, generator=generator) ** 2
    for _ in range(10):
        logits = run_mlps([weight.requires_grad_() for weight in weights], inputs)
        losses = functional.cross_entropy(logits.mT, labels.expand(count, -1), reduction="none").mean(dim=1)
        gradients = torch.autograd.grad(rates @ losses, weights)
        weights = [weight.detach() - gradient for weight, gradient in zip(weights, gradients, strict=True)]
    return weights, (run_mlps(weights, inputs).argmax(dim=2) == labels).float().mean(dim=1)


class AccuracyFromWeights(Task):
    """Predict a network's accuracy from its weights, with a layer derived from the network's permutation symmetry.

    The paper also builds a learned optimizer from such layers, which is not included.

    Source: Universal Neural Functionals, arXiv:2402.05232.
    """

    def model(self, channels: int = 16):
        return NeuralFunctional(channels)

    def data(self, split: Split):
        weights, accuracies = train_model_zoo(256 if split is Split.TRAIN else 64, seed=[*Split].index(split))
        return TensorDataset(*weights, accuracies)

    def loss(self, model, batch):
        return functional.mse_loss(model(batch[:3]), batch[3])


def transform_units(weights: list[Tensor], orders: Tensor, scales: Tensor) -> list[Tensor]:
    """Permute and scale the hidden units [models, units] of ReLU MLPs, which keeps their function."""
    models, (hidden, bias, output) = torch.arange(len(orders), device=orders.device)[:, None], weights
    scaled = (hidden * scales[..., None], bias * scales, output.mT / scales[..., None])
    hidden, bias, output = (part[models, orders] for part in scaled)
    return [hidden, bias, output.mT]


def align_units(weights: list[Tensor], to: list[Tensor]) -> list[Tensor]:
    """Permute each MLP's hidden units to be as close as possible to those of its partner."""
    from scipy.optimize import linear_sum_assignment

    a, b = (torch.cat((hidden, bias[..., None], output.mT), dim=2) for hidden, bias, output in (weights, to))
    orders = np.stack([linear_sum_assignment(similarity, maximize=True)[1] for similarity in (b @ a.mT).cpu()])
    return transform_units(weights, torch.from_numpy(orders).to(a.device), torch.ones_like(weights[1]))


class WeightSpaceAugmentation(AccuracyFromWeights):
    """Augment networks by their symmetries, by noise, and by MixUp of networks whose units have been aligned.

    Source: Shamsian et al., Data Augmentations in Deep Weight Spaces, arXiv:2311.08851.
    """

    def loss(self, model, batch):
        if model.training:
            weights, partners, mix = batch[:3], [part.roll(1, dims=0) for part in batch], torch.rand(()).item()
            partners[:3] = align_units(partners[:3], to=weights)
            *weights, targets = (x.lerp(partner, mix) for x, partner in zip(batch, partners, strict=True))
            orders, scales = torch.rand_like(weights[1]).argsort(), (0.1 * torch.randn_like(weights[1])).exp()
            batch = [part + 0.01 * torch.randn_like(part) for part in transform_units(weights, orders, scales)]
            batch.append(targets)
        return super().loss(model, batch)


class Teacher(Digits):
    """The first stage of `DirectedWeightAdjustment`, which needs BatchNorm statistics."""

    def model(self, width: int = 64):
        return nn.Sequential(nn.Flatten(), nn.Linear(64, width), nn.BatchNorm1d(width), nn.ReLU(), nn.Linear(width, 10))


class SyntheticImages(nn.Module):
    """Shards of one image per class, a frozen teacher, and an adjustment of the teacher's weights for each shard."""

    def __init__(self, teacher: nn.Module, shards: int) -> None:
        super().__init__()
        images, labels = load_digits(Split.TRAIN)
        self.images = nn.Parameter(torch.stack([images[labels == digit][:shards] for digit in range(10)], dim=1))
        self.teacher = teacher.requires_grad_(False)
        self.register_buffer("adjustments", torch.zeros(shards, sum(map(torch.numel, teacher.parameters()))))

    def forward(self, shard: int, adjustment: Tensor):
        """Return the adjusted teacher's loss on a shard, and the inputs of its BatchNorm layer."""
        params = dict(self.teacher.eval().named_parameters())
        parts = dict(zip(params, adjustment.split([weight.numel() for weight in params.values()]), strict=True))
        weights, captured = {name: weight + parts[name].view_as(weight) for name, weight in params.items()}, []
        with self.teacher[2].register_forward_pre_hook(lambda _, inputs: captured.extend(inputs)):
            logits = functional_call(self.teacher, weights, self.images[shard])
        return functional.cross_entropy(logits, torch.arange(10, device=logits.device)), captured[0]


class DirectedWeightAdjustment(Task):
    """Dataset distillation: the parameter `images` becomes a small training set. Set `start` to a `Teacher` run.

    Each shard inverts its own teacher, moved uphill on the shard's initial images, which makes the shards diverse.

    Source: Diversity-Driven Synthesis: Enhancing Dataset Distillation through Directed Weight Adjustment.
    """

    shards, radius, ascent_steps, mean_weight, variance_weight = 5, 0.05, 4, 0.01, 0.1

    def model(self, width: int = 64):
        return SyntheticImages(Teacher().model(width), self.shards)

    def data(self, split: Split):
        """Return shard numbers, so that workers synthesize different shards in parallel."""
        return TensorDataset(torch.arange(self.shards).repeat(20 if split is Split.TRAIN else 1))

    def start(self, model, given):
        return {f"teacher.{name}": tensor for name, tensor in given.items()}

    def initialise(self, model, batches):
        for shard, _ in product(range(self.shards), range(self.ascent_steps)):
            with torch.enable_grad():
                adjustment = model.adjustments[shard].clone().requires_grad_()
                (gradient,) = torch.autograd.grad(model(shard, adjustment)[0], adjustment)
            model.adjustments[shard] += self.radius / self.ascent_steps * functional.normalize(gradient, dim=0)

    def loss(self, model, batch):
        total, norm = 0, model.teacher[2]
        for shard, count in zip(*(part.tolist() for part in batch[0].unique(return_counts=True)), strict=True):
            loss, features = model(shard, model.adjustments[shard])
            loss = loss + self.mean_weight * (features.mean(dim=0) - norm.running_mean).norm()
            loss = loss + self.variance_weight * (features.var(dim=0, correction=0) - norm.running_var).norm()
            total += count * loss
        return total / len(batch[0])
