"""Invariants of the online learners, the run analyses and the tasks on trained models."""

from math import log, sqrt

import numpy as np
import pytest
import torch
from torch.nn import functional
from torch.testing import assert_close

from examples.techniques import analysis, online, trained_models
from ripieno import Split

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def seed():
    torch.manual_seed(0)


def test_a_kalman_filter_that_does_not_forget_is_ridge_regression():
    head, features, labels = online.KalmanHead(5, 3), torch.randn(30, 5), torch.randint(3, (30,))
    head.forgetting.data.fill_(-100)
    online.KalmanFilter().loss(head, (features, labels))
    ridge = features.T @ features + head.noise_variance / head.prior_variance * torch.eye(5)
    assert_close(head.mean, torch.linalg.solve(ridge, features.T @ functional.one_hot(labels).float()))


def test_a_kalman_filter_learns_to_forget_when_the_labels_change():
    task = online.KalmanFilter()
    head, (features, labels) = task.model(), task.data(Split.TRAIN)[:200]
    task.loss(head, (features[:170], labels[:170]))
    task.loss(head, (features[170:], (labels[170:] + 1) % 10)).backward()
    assert head.forgetting.grad < 0


@torch.no_grad()
def test_the_long_term_weights_keep_the_regret_bound_and_the_correction_is_causal():
    task, steps = online.OneNet(), 100
    model, regret = task.model(rate=sqrt(8 * log(2) / steps)), 0
    model.forecast = lambda context: torch.tensor([0.0, 1])[:, None].expand(1, 3, 2, 2)
    for truth in (torch.rand(steps) < 0.8).float():
        regret += (model.weigh(model.forecast(None)).sum(dim=2) - truth).square().mean()
        task.loss(model, (None, truth.expand(1, 3, 2)))
    assert regret - model.total_losses[0].min() <= sqrt(steps * log(2) / 2)
    assert model.total_losses[0].argmin() == 1
    assert_close(model(None)[0, :, 0], (model.correction - model.rate * model.total_losses).softmax(1)[:, 1])


@pytest.mark.parametrize(("inputs", "targets"), [(0.7, 0.0), (0.0, 0.7)])
def test_attribution_finds_the_shifted_mechanism_and_sums_to_the_change(inputs, targets):
    x, noise, new_x, new_noise = np.random.default_rng(0).normal(size=(4, 10_000))
    source = np.column_stack((x, 0.5 * x + noise))
    target = np.column_stack((new_x + inputs, 0.5 * (new_x + inputs) + new_noise + targets))
    shares = analysis.attribute_change(source[:, 1] ** 2, source, target, {"x": ([0], []), "y": ([1], [0])})
    assert shares == pytest.approx({"x": (0.5 * inputs) ** 2, "y": targets**2}, abs=0.06)
    assert sum(shares.values()) == pytest.approx(np.mean(target[:, 1] ** 2) - np.mean(source[:, 1] ** 2), abs=0.08)


@pytest.mark.parametrize("points", [[], [317, 702]])
def test_change_points_between_grid_points_are_found(points):
    series = np.random.default_rng(0).normal(size=(1000, 20))
    for number, point in enumerate(points):
        series[point:, 3 * number : 3 * number + 3] += 3
    assert analysis.find_change_points(series, penalty=300, grid=30, shrinkage=1.0) == points


def test_only_an_anomaly_that_correlated_variables_share_is_reported():
    rng, monitor = np.random.default_rng(0), analysis.Rola()
    load = 10 + np.sin(np.arange(60) / 5)
    series = {"time": load + rng.normal(0, 0.02, 60), "memory": 2 * load, "alone": rng.normal(5, 0.05, 60)}
    series["alone"][30] = series["time"][50] = 30
    series["memory"][50] = 60
    found = [monitor.observe({name: float(values[step]) for name, values in series.items()}) for step in range(60)]
    assert found[:51] == [[]] * 50 + [["memory", "time"]]


def test_a_common_spike_does_not_make_unrelated_variables_correlated():
    series, monitor = np.random.default_rng(0).normal(5, 0.05, (31, 2)), analysis.Rola()
    series[30] = 30
    assert not any(monitor.observe({"one": one, "other": other}) for one, other in series.tolist())
    assert all(detector.predict is None for detector in monitor.detectors.values())  # both saw the spike


def test_aggregated_quantiles_are_ordered_mixtures_that_depend_on_the_features():
    model, inputs = trained_models.QuantileAggregation().model(), torch.randn(50, 16)
    inputs[:, 10:] = inputs[0, 10:]
    outputs = model(inputs)
    assert (outputs.diff(dim=1) >= 0).all()
    assert inputs[0, 10:].min() <= outputs.min() <= outputs.max() <= inputs[0, 10:].max()
    assert outputs.std(dim=0).min() > 0


@pytest.mark.parametrize(("symmetry", "basis"), [([(0, 0)], 15), ([(0,)], 2), ([(1, 0), (1,), (1, 1)], None)])
def test_the_layer_is_equivariant_with_a_complete_basis(symmetry, basis):
    """There are 15 equivariant maps of a square matrix and 2 of a vector: the Bell numbers."""
    layer, orders = trained_models.EquivariantLinear(symmetry, 1, 1), [torch.randperm(5), torch.randperm(4)]
    tensors = [torch.randn(2, 1, *(len(orders[axis]) for axis in axes)) for axes in symmetry]

    def permute(parts):
        for part, axes in zip(parts, symmetry, strict=True):
            for dimension, axis in enumerate(axes, start=2):
                part = part.index_select(dimension, orders[axis])
            yield part

    assert_close(layer([*permute(tensors)]), [*permute(layer(tensors))])
    outputs = torch.cat([part.flatten() for part in layer(tensors)])
    rows = [
        torch.autograd.grad(outputs @ torch.randn_like(outputs), layer.weight, retain_graph=True)[0] for _ in range(60)
    ]
    assert basis is None or torch.linalg.matrix_rank(torch.stack(rows).flatten(1), rtol=1e-5) == basis


def test_unit_transforms_keep_the_function_and_alignment_undoes_a_permutation():
    weights, inputs = trained_models.train_model_zoo(3, seed=0)[0], torch.randn(7, 16)
    orders, scales = torch.rand(3, 8).argsort(), torch.rand(3, 8) + 0.5
    transformed = trained_models.transform_units(weights, orders, scales)
    assert_close(trained_models.run_mlps(transformed, inputs), trained_models.run_mlps(weights, inputs))
    permuted = trained_models.transform_units(weights, orders, torch.ones(3, 8))
    assert not torch.equal(permuted[0], weights[0])
    assert_close(trained_models.align_units(permuted, to=weights), weights)
