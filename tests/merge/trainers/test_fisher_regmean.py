"""Fisher merging and RegMean against NumPy formulas and per-sample loops."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import Dataset

from ripieno.testing.example_tasks import Digits, build_mlp
from ripieno.trainers import Context, Split, Tensors, fingerprint, run_kind, unflatten
from ripieno.trainers.errors import ClientIdsMissing
from ripieno.trainers.merging.method_registry import RECIPES
from ripieno.trainers.models.layer_input_gram_matrices import find_linear_layers, record_input_grams
from ripieno.trainers.operations.merge.fisher_merging import fisher
from ripieno.trainers.operations.merge.regmean import regmean
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS
from tests.merge.trainers.test_operations import CONTEXT, parents, sources

pytestmark = pytest.mark.slow

SEEDS = st.integers(0, 2**32)


def drawn(seed: int, *shape: int) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


@given(seed=SEEDS, count=st.integers(2, 4))
def test_regmean_is_the_least_squares_solution(seed: int, count: int) -> None:
    inputs, weights = drawn(seed, count, 20, 5), drawn(seed + 1, count, 3, 5)
    outputs = np.concatenate([x @ w.T for x, w in zip(inputs.numpy(), weights.numpy(), strict=True)])
    expected, *_ = np.linalg.lstsq(inputs.reshape(-1, 5).numpy(), outputs)
    grams = [x.T @ x for x in inputs]
    merged = regmean.function(None, list(weights), grams=grams, correlations=1.0)
    torch.testing.assert_close(merged, torch.from_numpy(expected.T), rtol=1e-3, atol=1e-4)


@given(seed=SEEDS, correlations=st.floats(0, 1))
def test_regmean_of_equal_inputs_is_the_mean_and_of_equal_layers_the_layer(seed: int, correlations: float) -> None:
    one, other = drawn(seed, 2, 4, 3, 2, 2)  # a convolution
    inputs = drawn(seed + 1, 2, 5, 12)  # of fewer samples than numbers: singular
    grams = [x.T @ x for x in inputs]
    mean = regmean.function(None, [one, other], grams=[grams[0]] * 2, correlations=correlations)
    torch.testing.assert_close(mean, (one + other) / 2)
    torch.testing.assert_close(regmean.function(None, [one, one], grams=grams, correlations=correlations), one)
    silent = [torch.zeros(12, 12)] * 2
    torch.testing.assert_close(regmean.function(None, [one, other], grams=silent), (one + other) / 2)


@given(seed=SEEDS)
def test_fisher_weights_each_element_by_its_information(seed: int) -> None:
    weights, information = drawn(seed, 3, 4, 5), drawn(seed + 1, 3, 4, 5).square() + 0.1
    merged = fisher.function(None, list(weights), information=list(information))
    expected = np.average(weights.numpy(), axis=0, weights=information.numpy())
    torch.testing.assert_close(merged, torch.from_numpy(expected), rtol=1e-4, atol=1e-4)
    scaled = fisher.function(None, list(weights), information=list(information * 1e-9))
    torch.testing.assert_close(scaled, merged)
    for equal in (information[:1].expand(3, 4, 5), torch.zeros(3, 4, 5)):
        torch.testing.assert_close(fisher.function(None, list(weights), information=list(equal)), weights.mean(0))


def test_input_grams_determine_the_layers_output_norms() -> None:
    """‖XWᵀ‖² is the trace of W·XᵀX·Wᵀ, of convolutions too."""
    torch.manual_seed(1)
    module = nn.Sequential(
        nn.Conv2d(2, 3, 3, padding=1, stride=2, bias=False),
        nn.Conv2d(3, 6, 3, groups=3),
        nn.Conv2d(6, 4, (1, 2), dilation=(1, 2), bias=False),
        nn.Flatten(2),
        nn.Linear(8, 5, bias=False),
    )
    layers, squares = find_linear_layers(module), dict[nn.Module, float]()
    assert list(layers) == ["0.weight", "2.weight", "4.weight"]
    for layer in layers.values():
        layer.register_forward_hook(
            lambda layer, _, output: squares.update({layer: squares.get(layer, 0.0) + float(output.square().sum())})
        )
    with torch.no_grad(), record_input_grams(layers) as grams:
        for _ in range(2):
            module(torch.randn(4, 2, 12, 12))
    assert list(grams) == list(layers)
    for name, gram in grams.items():
        weights = layers[name].weight.detach().flatten(1)
        assert float((weights @ gram @ weights.T).trace()) == pytest.approx(squares[layers[name]], rel=1e-4)


class Shared(Dataset[Any]):
    """Every third sample is of `b`, the others of `a`."""

    def __init__(self, images: Dataset[Any]) -> None:
        self.images = images
        self.clients = ["a" if index % 3 else "b" for index in range(len(self))]

    def __len__(self) -> int:
        return len(self.images)  # type: ignore[arg-type]

    def __getitem__(self, index: int) -> Any:
        return self.images[index]


class Owned(Digits):
    def data(self, split: Split) -> Any:
        return Shared(super().data(split))


OWNED = Context(Owned(), 3)


def run(
    recipe: str, models: Sequence[Tensors], context: Context = CONTEXT, architecture: str = "mlp", **options: Any
) -> tuple[Tensors, Mapping[str, float]]:
    params = {"sources": len(models), "options": options, "model": {"architecture": architecture}}
    outputs, metrics = run_kind(recipe, sources(list(models)), params, context.for_work(5))
    return outputs["weights"], metrics


def solved(layers: Sequence[Tensor], inputs: Sequence[Tensor], correlations: float = 0.9) -> Tensor:
    """RegMean's formula in NumPy. inputs: [samples, n] of each layer."""
    top, bottom = 0.0, 0.0
    for weights, given_to in zip(layers, inputs, strict=True):
        x = given_to.detach().double().numpy()
        gram = x.T @ x / len(x)
        gram = correlations * gram + (1 - correlations) * np.diag(np.diag(gram))
        top, bottom = top + weights.detach().double().numpy() @ gram, bottom + gram
    return torch.from_numpy(np.linalg.lstsq(bottom, top.T, rcond=1e-9)[0].T).float()


@pytest.mark.parametrize("recipe", ["regmean", "regmean_plusplus"])
def test_regmean_of_models_equals_its_formula_on_the_layer_inputs(recipe: str) -> None:
    _, children = parents("mlp", 2)
    modules = [unflatten(build_mlp(), child) for child in children]
    own = [torch.tensor([i for i in range(OWNED.samples(Split.TRAIN)) if (i % 3 == 0) == bool(n)]) for n in (0, 1)]
    images = [OWNED.batch(Split.TRAIN, samples)[0].flatten(1) for samples in own]
    options = {"data": "own"} if recipe == "regmean" else {}
    weights, metrics = run(recipe, children, OWNED, samples=100_000, **options)
    merged = unflatten(build_mlp(), weights)
    before = modules if recipe == "regmean" else [merged, merged]
    hidden = [module[:3](image) for module, image in zip(before, images, strict=True)]  # type: ignore[index]
    for name, inputs in (("1", images), ("3", hidden)):
        expected = solved([module.get_submodule(name).weight for module in modules], inputs)
        seen = sum(given_to.abs().sum(0) for given_to in inputs) > 0.1  # an always-zero input allows any weight
        torch.testing.assert_close(merged.get_submodule(name).weight[:, seen], expected[:, seen], rtol=1e-3, atol=1e-3)
    assert metrics == {"layers": 2}


def test_fisher_merging_uses_per_sample_squared_gradients() -> None:
    _, children = parents("mlp", 2)
    images, labels = CONTEXT.batch(Split.TRAIN, CONTEXT.order(0)[:20])
    information = []
    for child in children:
        module, total = unflatten(build_mlp(), child), 0.0
        for image, label in zip(images.split(1), labels.split(1), strict=True):
            gradients = torch.autograd.grad(cross_entropy(module(image), label), list(module.parameters()))
            total = total + torch.cat([gradient.flatten() for gradient in gradients]).square()
        information.append(total)
    weights, _ = run("fisher", children, samples=20)
    flat = [child[PARAMETERS] for child in children]
    expected = sum(f * w for f, w in zip(information, flat, strict=True)) / sum(information)  # type: ignore[operator]
    known = sum(information) > 1e-3  # type: ignore[operator]
    assert known.float().mean() > 0.3
    torch.testing.assert_close(weights[PARAMETERS][known], expected[known], rtol=1e-2, atol=1e-3)


@pytest.mark.parametrize("recipe", sorted(name for name, recipe in RECIPES.items() if recipe.learns))
@pytest.mark.parametrize("architecture", ["cnn", "batch norm"])
def test_data_dependent_methods_are_deterministic(recipe: str, architecture: str) -> None:
    base, children = parents(architecture, 2)
    options = {"steps": 20} if recipe == "atlas" else {}
    params = {"sources": 2, "options": options, "model": {"architecture": architecture}}
    inputs = {"base": base, **sources(children)}
    one, other = (run_kind(recipe, inputs, params, OWNED.for_work(5))[0]["weights"] for _ in range(2))
    assert fingerprint(one) == fingerprint(other)
    assert bool(one[PARAMETERS].isfinite().all())


def test_per_source_data_need_client_ids() -> None:
    _, children = parents("mlp", 2)
    with pytest.raises(ClientIdsMissing, match=r"`clients`.*`client_of`"):
        run("regmean_plusplus", children)
    with pytest.raises(ClientIdsMissing, match=r"2 clients.* 3\b"):
        run("fisher", [*children, children[0]], OWNED, data="own")
