"""Invariants of the example layers, adapters, initializations and layer updates."""

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.testing import assert_close

from examples.techniques import adapters, initialization, layer_updates, layers
from examples.techniques.digits import Digits, load_digits
from ripieno import Split, Step

pytestmark = pytest.mark.integration


IMAGES, LABELS = BATCH = tuple(part[:128] for part in load_digits(Split.TRAIN))


@pytest.fixture(autouse=True)
def seed():
    torch.manual_seed(0)


def train(task, model, steps, lr):
    """Take SGD steps on BATCH with the task's hook, and yield after each."""
    memory = {}
    for number in range(1, steps + 1):
        step = Step(number, memory=memory)
        model.zero_grad()
        task.loss(model, BATCH).backward()
        with torch.no_grad():
            for weight in model.parameters():
                weight -= 0 if weight.grad is None else lr * weight.grad
            task.after_step(model, step)
        yield step


def to_dense(layer, inputs=64):
    return (layer(torch.eye(inputs)) - layer.bias).T.detach()


def test_a_monarch_matrix_is_two_block_diagonals_and_is_its_own_projection():
    layer, permutation = layers.MonarchLinear(4), torch.eye(16)[torch.arange(16).view(4, 4).T.flatten()]
    dense = permutation @ torch.block_diag(*layer.left) @ permutation.T @ torch.block_diag(*layer.right)
    assert_close(to_dense(layer, 16), dense)
    projected = layers.MonarchLinear(4)
    projected.load_state_dict(layers.project_to_monarch(dense.detach()), strict=False)
    assert_close(to_dense(projected, 16), dense)


def test_a_transposed_block_is_a_bottleneck_with_tied_weights():
    block, inputs = layers.TransposedBlock(6, 4), torch.randn(5, 6)
    second = nn.Linear(4, 6, bias=False)
    second.weight.data = block.linear.weight.T
    assert_close(block(inputs), inputs + second(functional.gelu(block.linear(inputs))))
    assert sum(map(torch.numel, block.parameters())) == 6 * 4 + 4


@pytest.mark.parametrize("task", [layers.WeightCompander(), initialization.WeightNorm()], ids=type)
def test_a_reparametrization_keeps_the_function(task):
    plain = Digits().model()
    torch.manual_seed(0)
    assert_close(task.model()(IMAGES), plain(IMAGES))


def test_companded_weights_are_bounded_and_monotone():
    weights = layers.Compander(0.8, 0.5)(torch.linspace(-100, 100, 101))
    assert weights.abs().max() < 0.8 * torch.pi / 2
    assert (weights.diff() > 0).all()


def test_equiangular_vectors_are_near_the_welch_bound_and_frozen():
    vectors = layers.EquiangularBasis().model()[-1].vectors
    assert_close(vectors.norm(dim=1), torch.ones(10))
    assert ((10 - 8) / (8 * 9)) ** 0.5 <= (vectors @ vectors.T).fill_diagonal_(0).abs().max() <= 0.251
    assert not vectors.requires_grad
    assert torch.equal(vectors, layers.EquiangularBasis().model()[-1].vectors)


def test_fire_together_selects_filters_by_mass_with_a_decoupled_gate():
    peaks = torch.tensor([[1.0, 5, 0, 4], [9, 0, 1, 0]])[..., None, None]
    assert layers.select_by_mass(peaks, 0.7).tolist() == [[0, 1, 0, 1], [1, 0, 0, 0]]
    task = layers.FireTogether()
    model = task.model()
    *own, gate = torch.autograd.grad(task.loss(model, BATCH), (model.first.weight, model.gate.weight))
    assert_close(own, [*torch.autograd.grad(functional.cross_entropy(model(IMAGES), LABELS), model.first.weight)])
    assert gate.any()


@pytest.mark.parametrize(("groups", "sharing"), [(1, range(9)), (3, range(3, 6)), (9, [4])])
def test_training_a_child_changes_only_its_group(groups, sharing):
    model = layers.GroupSharing().model(groups=groups)
    before = [model(IMAGES, number) for number in range(9)]
    before[4].sum().backward()
    for weight in model.parameters():
        weight.data -= 0 if weight.grad is None else weight.grad
    assert [number for number in range(9) if not torch.equal(model(IMAGES, number), before[number])] == [*sharing]


@pytest.mark.parametrize("task", [adapters.Eva(), adapters.Bone(), adapters.Bora()], ids=type)
def test_an_adapter_starts_as_the_frozen_model(task):
    model, base = task.model(), adapters.load_pretrained()
    assert_close(model(IMAGES), base(IMAGES))
    assert 0 < sum(one.numel() for one in model.parameters() if one.requires_grad) < 0.4 * 3466


def test_eva_starts_with_the_principal_directions_within_the_rank_budget():
    found = [
        module.lora_A["default"].weight for module in adapters.Eva().model().modules() if hasattr(module, "lora_A")
    ]
    assert sum(map(len, found)) == 3 * 4
    inputs = load_digits(Split.TRAIN)[0].flatten(1)
    top = torch.linalg.svd(inputs - inputs.mean(0), full_matrices=False).Vh[:4]
    assert (top @ functional.normalize(found[0][0], dim=0)).norm() > 0.95


def test_bora_columns_have_their_learned_magnitudes():
    weight = torch.randn(5, 7)
    adapter = adapters.RowAndColumnMagnitudes(weight, 2)
    for parameter in adapter.parameters():
        parameter.data = torch.rand_like(parameter) + 0.5
    ratios = adapter(weight) / (weight + adapter.b @ adapter.a)
    assert_close(adapter(weight).norm(dim=0), adapter.columns[0])
    assert torch.linalg.matrix_rank(ratios, rtol=1e-4) == 1  # a scale per row times a scale per column


def test_weight_selection_copies_equal_shapes_except_the_head():
    given = Digits().model().state_dict()
    selected = initialization.WeightSelection().start(Digits().model(), dict(given))
    assert_close(selected, {name: given[name] for name in ("1.weight", "1.bias")}, rtol=0, atol=0)


@torch.no_grad()
def test_lsuv_gives_every_layer_orthogonal_weights_and_unit_variance():
    model = initialization.Lsuv().model()
    initialization.Lsuv().initialise(model, iter([BATCH]))
    for number in range(1, len(model), 2):
        assert model[: number + 1](IMAGES).var() == pytest.approx(1, abs=1e-3)
        assert torch.linalg.cond(model[number].weight) == pytest.approx(1, abs=1e-3)


@torch.no_grad()
def test_weight_norm_starts_with_standardized_units():
    model = initialization.WeightNorm().model()
    initialization.WeightNorm().initialise(model, iter([BATCH]))
    for outputs in (model[:2](IMAGES), model(IMAGES)):
        assert_close(torch.std_mean(outputs, dim=0), (torch.ones_like(outputs[0]), torch.zeros_like(outputs[0])))


def test_a_growing_svd_equals_the_truncated_svd_of_its_approximation_and_the_new_rows():
    first, *blocks = (torch.randn(40, 60, dtype=torch.float64) * (torch.rand(40, 60) < 0.1)).split(10)
    svd = initialization.GrowingSvd(first.to_sparse(), rank=4)
    for block in blocks:
        block[0], block[1] = 0, block[2]  # an empty row and a repeated one
        u, s, v = svd.compute_factors()
        expected = torch.linalg.svd(torch.cat((u * s @ v.T, block)), full_matrices=False)
        untouched = svd.tall_v[~block.any(0)].clone()
        svd.add_rows(block.to_sparse())
        u, s, v = svd.compute_factors()
        assert_close(u * s @ v.T, expected.U[:, :4] * expected.S[:4] @ expected.Vh[:4])
        assert_close(v.T @ v, torch.eye(4).double())
        assert torch.equal(svd.tall_v[~block.any(0)], untouched)


def test_low_rank_training_keeps_orthonormal_bases_and_lowers_rank_and_loss():
    task = layer_updates.DynamicalLowRank()
    model = task.model()
    first_loss, layer = task.loss(model, BATCH), model[1]
    for _ in train(task, model, 40, lr=0.3):
        for basis in (layer.u, layer.v):
            assert_close(basis[:, : layer.rank].T @ basis[:, : layer.rank], torch.eye(layer.rank), atol=1e-4, rtol=0)
    assert torch.linalg.matrix_rank(to_dense(layer), rtol=1e-4) == layer.rank < 24
    assert task.loss(model, BATCH) < first_loss / 2


def test_a_low_rank_step_follows_the_dense_gradient_in_the_tangent_space():
    layer, gradient = layer_updates.LowRankLinear(64, 32, 4), torch.randn(32, 64)
    before, u, v = to_dense(layer), layer.u[:, :4].clone(), layer.v[:, :4].clone()
    for finish in (layer.augment, lambda: layer.truncate(0.0)):
        layer.zero_grad()
        (layer(torch.eye(64)).T * gradient).sum().backward()
        with torch.no_grad():
            for weight in (layer.left, layer.right, layer.core):
                weight -= 0 if weight.grad is None else 0.001 * weight.grad
            finish()
    normal = (torch.eye(32) - u @ u.T) @ gradient @ (torch.eye(64) - v @ v.T)
    assert_close((before - to_dense(layer)) / 0.001, gradient - normal, atol=0.05, rtol=0)


def test_a_tucker_step_is_the_gradient_projected_on_the_tangent_space():
    layer, gradient = layer_updates.TuckerLinear((6, 4, 4), (3, 2, 2)), torch.randn(6, 16)
    before, point = to_dense(layer, 16), (layer.core.detach().clone(), *(axis.basis.clone() for axis in layer.axes))
    jacobians = torch.autograd.functional.jacobian(lambda *parts: torch.einsum("abc,ia,jb,kc->ijk", *parts), point)
    tangents = torch.cat([jacobian.reshape(96, -1) for jacobian in jacobians], dim=1)
    (layer(torch.eye(16)).T * gradient).sum().backward()
    with torch.no_grad():
        for weight in (layer.core, *(axis.k for axis in layer.axes)):
            weight -= 0.001 * weight.grad
        layer.recompress()
    expected = tangents @ torch.linalg.pinv(tangents, rtol=1e-5) @ gradient.flatten()
    assert_close((before - to_dense(layer, 16)).flatten() / 0.001, expected, atol=0.05, rtol=0)


def test_the_factors_converge_to_the_inverse_of_the_kronecker_fisher_matrix():
    task, layer = layer_updates.InverseFreeNaturalGradient(), layer_updates.PreconditionedLinear(3, 2)
    task.damping, task.factor_lr = 0.0, 0.1
    inputs, slopes, step = torch.randn(50, 3), torch.randn(50, 2), Step(1)
    for _ in range(100):
        layer.zero_grad()
        (layer(inputs) * slopes).sum(dim=1).mean().backward()
        task.after_step([None, layer], step)
    inputs = functional.pad(inputs, (0, 1), value=1.0)
    fisher = torch.kron(slopes.T @ slopes / 50, inputs.T @ inputs / 50)
    assert_close(layer.weight.grad.flatten(), torch.linalg.solve(fisher, (slopes.T @ inputs / 50).flatten()))


def test_untying_keeps_the_function_and_only_independent_layers_train():
    task = layer_updates.DynamicLayerTying()
    task.every, model = 1, task.model()
    before = model(IMAGES)
    with torch.no_grad():
        model.retie([0, 1, 2, 3, 4, 5])
        assert torch.equal(model(IMAGES), before)
        model.retie([0, 0, 2, 1, 2, 4])
    assert model.ties.tolist() == [0, 0, 2, 0, 2, 2]
    task.loss(model, BATCH).backward()
    assert [block.weight.grad is not None for block in model.blocks] == [True, False, True, False, False, False]
    seen = [(model.ties.clone(), step.memory["output"]) for step in train(task, model, 8, lr=0.01)]
    assert all((ties <= torch.arange(6)).all() and torch.equal(ties[ties], ties) for ties, _ in seen)
    assert len({tuple(ties.tolist()) for ties, _ in seen}) > 1
    assert seen[-1][1].sum() < seen[0][1].sum()  # all rewards are negative
