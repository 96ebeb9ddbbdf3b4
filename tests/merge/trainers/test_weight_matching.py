"""Git Re-Basin: permutations preserve the function and are recovered exactly."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from ripieno.testing.example_tasks import Training
from ripieno.trainers import fingerprint
from ripieno.trainers.merging.permutation_symmetries import Factors
from ripieno.trainers.merging.weight_matching import Symmetries, find_symmetries, match_weights
from tests.merge.trainers.test_operations import CONTEXT, evaluated, parents, run, sources


def mlp() -> nn.Module:
    layers = [nn.Linear(6, 31), nn.ReLU(), nn.Linear(31, 40), nn.Tanh(), nn.Linear(40, 40), nn.GELU()]
    return nn.Sequential(*layers, nn.Linear(40, 3))


def convolutions() -> nn.Module:
    return nn.Sequential(
        nn.Unflatten(1, (1, 6, 1)),
        nn.Conv2d(1, 7, 3, padding=1),
        nn.BatchNorm2d(7),
        nn.ReLU(),
        nn.MaxPool2d((2, 1)),
        nn.Conv2d(7, 12, 1),
        nn.GroupNorm(3, 12),
        nn.Conv2d(12, 12, 3, padding=1, groups=12),
        nn.Flatten(),
        nn.Linear(36, 3),
    )


class Residual(nn.Module):
    """Its residual stream has one permutation, and each block another."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.last = nn.Linear(6, 16), nn.Linear(16, 3)
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.LayerNorm(16), nn.Linear(16, 24), nn.SiLU(), nn.Linear(24, 16)) for _ in range(2)
        )

    def forward(self, inputs: Tensor) -> Tensor:
        stream = self.first(inputs)
        for block in self.blocks:
            stream = stream + block(stream)
        last: Tensor = self.last(stream)
        return last


class Attentive(nn.Module):
    """Heads are permutable, and so are the units within them, but a sort fixes both."""

    def __init__(self, *, sorts: bool = False) -> None:
        super().__init__()
        self.words, self.sorts = nn.Embedding(9, 8), sorts
        self.layer = nn.TransformerEncoderLayer(8, 2, 20, batch_first=True)

    def forward(self, inputs: Tensor) -> Tensor:
        hidden: Tensor = self.layer(self.words((inputs * 4).long().clamp(0, 8)))
        return hidden.sort(dim=-1).values if self.sorts else hidden.mean(dim=1)


MODELS: Mapping[str, tuple[Callable[[], nn.Module], list[int]]] = {
    "mlp": (mlp, [31, 40, 40]),
    "convolutions": (convolutions, [3, 4, 7]),
    "residual": (Residual, [16, 24, 24]),
    "attentive": (Attentive, [2, 4, 20]),
    "sorting": (lambda: Attentive(sorts=True), [2, 4, 20]),
}
"""Models, with the number of units along each permutable factor."""


def seen(module: nn.Module, inputs: Tensor) -> tuple[dict[str, Tensor], Symmetries]:
    tensors = {**dict(module.named_parameters()), **dict(module.named_buffers())}
    return {name: tensor.detach().clone() for name, tensor in tensors.items()}, find_symmetries(
        tensors, lambda: module(inputs)
    )


@pytest.mark.parametrize("name", sorted(MODELS))
def test_a_permuted_model_computes_the_same_and_is_recovered_exactly(name: str) -> None:
    make, units = MODELS[name]
    torch.manual_seed(3)
    module, inputs = make().eval(), torch.randn(5, 6)
    weights, orders = seen(module, inputs)
    assert sorted(orders.units.values()) == units
    noise = {name: torch.randn(tensor.shape) for name, tensor in weights.items()}
    trained = set(dict(module.named_parameters()))
    moved = match_weights(orders, weights, noise, trained)
    assert fingerprint(moved) != fingerprint(weights)
    with torch.no_grad():
        before = module(inputs)
        module.load_state_dict(moved)
        torch.testing.assert_close(module(inputs), before, rtol=1e-4, atol=1e-5)
    assert fingerprint(match_weights(orders, moved, weights, trained)) == fingerprint(weights)


def test_inconsistently_factored_axes_are_not_permuted() -> None:
    factors = Factors()
    six, four, nine = (factors.create_axis(size) for size in (6, 4, 9))
    factors.join((*six, *six), (*four, *nine))
    assert all(factors.is_fixed(factor) for axis in (six, four, nine) for factor in factors.resolve(axis))


@pytest.mark.parametrize("architecture", ["mlp", "cnn", "batch norm"])
def test_independently_trained_models_merge_well_after_alignment(architecture: str) -> None:
    _, (child,) = parents(architecture, 1)
    unrelated = train_independently(architecture)
    both: dict[str, Any] = {"sources": 2, "options": {}}
    mean, _ = run("merge", sources([child, unrelated]), architecture, method="uniform", **both)
    merged, metrics = run("git_re_basin", sources([child, unrelated]), architecture, **both)
    options = {"architecture": architecture}
    assert metrics["cosine"] > metrics["cosine_before"]
    assert evaluated(merged["weights"], options)["loss"] < evaluated(mean["weights"], options)["loss"]
    same, _ = run("git_re_basin", sources([child, child]), architecture, **both)
    expected, _ = run("merge", sources([child, child]), architecture, method="uniform", **both)
    assert fingerprint(same["weights"]) == fingerprint(expected["weights"])


def train_independently(architecture: str) -> Any:
    training = Training(architecture, seed=CONTEXT.seed + 1)
    for step in range(13):
        training.step(0, step)
    return training.weights
