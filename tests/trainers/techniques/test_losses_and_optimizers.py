"""Invariants of the example losses and optimizers, and of the optimizers that a spec names directly."""

from copy import deepcopy
from math import exp, log, sqrt

import pytest
import pytorch_optimizer
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.testing import assert_close

from examples.techniques import long_tail, losses, optimizers
from examples.techniques.digits import Digits, load_digits
from ripieno import Split
from ripieno.trainers.optimizing.optimizer_construction import make_optimizer

pytestmark = pytest.mark.integration


IMAGES, LABELS = BATCH = tuple(part[:64] for part in load_digits(Split.TRAIN))


@pytest.fixture(autouse=True)
def seed():
    torch.manual_seed(0)


def differentiate(loss, model):
    return torch.autograd.grad(loss, [*model.parameters()], materialize_grads=True)


def test_norm_loss_has_the_gradient_of_a_decay_toward_norm_one():
    model = Digits().model()
    extra = differentiate(losses.NormLoss().loss(model, BATCH) - Digits().loss(model, BATCH), model)
    weight = model[1].weight
    assert_close(extra[0], 2 * 0.01 * weight * (1 - 1 / weight.norm(dim=1, keepdim=True)))
    assert not extra[1].abs().gt(1e-7).any()


def test_spectral_decoupling_decays_the_logits():
    logits = torch.randn(64, 10, requires_grad=True)
    loss = losses.SpectralDecoupling().loss(nn.Identity(), (logits, LABELS)) - cross_entropy(logits, LABELS)
    assert_close(torch.autograd.grad(loss, logits)[0], 0.01 * logits / 64)


@pytest.mark.parametrize("gamma", [0.0, 0.05])
def test_weight_perturbation_takes_the_gradient_at_moved_weights(gamma):
    task, model = losses.AdversarialWeightPerturbation(), Digits().model()
    task.gamma, moved, inputs = gamma, deepcopy(model), task.perturb(model, *BATCH)
    assert (inputs - IMAGES).abs().max() == pytest.approx(0.2, abs=1e-6)
    cross_entropy(moved(inputs), LABELS).backward()
    for weight in (moved[1].weight, moved[3].weight):
        weight.data += gamma * weight.data.norm() / weight.grad.norm() * weight.grad
    assert_close(
        differentiate(task.loss(model, BATCH), model), differentiate(cross_entropy(moved(inputs), LABELS), moved)
    )


def test_the_doubly_robust_loss_weights_samples_by_their_exponentiated_losses():
    task = losses.DoublyRobust()
    task.radius, model = 0.0, task.model()
    each = cross_entropy(model(IMAGES), LABELS, reduction="none")
    expected = differentiate((each.detach() / 2).softmax(0) @ each, model)
    assert_close(differentiate(task.loss(model, BATCH), model), expected)
    task.radius = 0.2
    assert task.loss(model, BATCH) > each.mean() + 0.1


def test_pareto_weights_raise_no_objective_or_else_follow_the_guide():
    for gradients in torch.randn(10, 3, 4, dtype=torch.float64):
        weights = losses.solve_pareto_weights(gradients, None)
        assert weights.min() >= 0
        assert weights.sum() == pytest.approx(1)
        assert (gradients @ (weights @ gradients)).min() > -1e-7
    assert losses.solve_pareto_weights(torch.eye(3), torch.tensor([0.1, 0.9, -0.5])).tolist() == [0, 1, 0]


def test_the_etf_head_has_equal_angles_and_evaluation_favors_rare_classes():
    model = long_tail.WeightBalancing().model()
    assert_close(model.head @ model.head.T, torch.full((10, 10), -1 / 9).fill_diagonal_(1))
    counts = long_tail.LongTail().data(Split.TRAIN).tensors[1].bincount()
    assert_close(model(IMAGES) * (120 / counts) ** 0.25, model.eval()(IMAGES))


@pytest.mark.parametrize(("bias", "used"), [(-100, 1), (100, 3)])
def test_the_router_decides_how_many_experts_are_averaged(bias, used):
    model = long_tail.Ride().model()
    model.router.bias.data.fill_(bias)
    scores, counts = model.route(IMAGES)
    assert_close(scores, sum(expert(model.trunk(IMAGES)) for expert in model.experts[:used]) / used)
    assert counts.tolist() == [used] * 64


def test_the_diversity_loss_rewards_disagreement_and_the_router_leaves_the_experts_alone():
    task, plain = long_tail.Ride(), long_tail.Ride()
    plain.diversity, model = 0.0, task.model()
    assert task.loss(model, BATCH) < plain.loss(model, BATCH)
    alone = sum(cross_entropy(expert(model.trunk(IMAGES)), LABELS) for expert in model.experts)
    assert_close(differentiate(plain.loss(model, BATCH), model.trunk), differentiate(alone, model.trunk))


def descend(optimizer, weight, gradients):
    for gradient in gradients:
        weight.grad = gradient(weight.detach()) if callable(gradient) else gradient.clone()
        optimizer.step()
    return weight.detach()


def test_tvlars_is_lars_under_a_falling_sigmoid():
    ours, reference = (nn.Parameter(torch.ones(4, 3)) for _ in range(2))
    lars, tvlars = pytorch_optimizer.LARS([reference], lr=1.0), optimizers.Tvlars([ours], 20, 0, steepness=1, delay=5)
    for step, gradient in enumerate(torch.randn(10, 4, 3), start=1):
        lars.param_groups[0].update(momentum=0, lr=20 * (1 / (1 + exp(step - 5)) + 0.01))
        assert_close(descend(tvlars, ours, [gradient]), descend(lars, reference, [gradient]))


def test_the_projection_finds_a_new_subspace_with_small_state():
    weight, subspace = nn.Parameter(torch.zeros(40, 20)), torch.linalg.qr(torch.randn(20, 3)).Q.T
    optimizer = optimizers.OnlineSubspaceDescent([weight], 0.01, rank=3, projection_lr=0.02)
    descend(optimizer, weight, [torch.randn(40, 20), *(torch.randn(200, 40, 3) @ subspace)])
    state = optimizer.state[weight]
    assert (subspace @ torch.linalg.qr(state["basis"].T).Q).square().sum() / 3 > 0.97
    assert state["first"].shape == state["second"].shape == (40, 3)


def test_subspace_descent_is_adamw_for_vectors():
    (ours, reference), gradients = (nn.Parameter(torch.ones(5)) for _ in range(2)), torch.randn(10, 5)
    expected = descend(torch.optim.AdamW([reference], 0.1, weight_decay=0.1), reference, gradients)
    assert_close(descend(optimizers.OnlineSubspaceDescent([ours], 0.1, weight_decay=0.1), ours, gradients), expected)


def test_gravity_matches_pytorch_optimizer():
    (ours, reference), gradients = (nn.Parameter(torch.ones(4, 3)) for _ in range(2)), torch.randn(10, 4, 3)
    actual = descend(optimizers.Gravity([ours], 0.1), ours, gradients)
    torch.manual_seed(0)
    assert_close(actual, descend(pytorch_optimizer.Gravity([reference], 0.1), reference, gradients))


@pytest.mark.parametrize("distance", [0.1, 1000.0])
def test_mirror_descent_has_sublinear_regret_at_any_scale(distance):
    weight, best, steps = nn.Parameter(torch.zeros(2)), distance * torch.tensor([0.6, 0.8]), 1000
    optimizer, regrets = optimizers.UnboundedMirrorDescent([weight], bound=distance, growth=1.0), []
    for _ in range(steps):
        regrets.append(float((weight.detach() - best).square().sum() / 2))
        descend(optimizer, weight, [lambda now: now - best])
    assert sum(regrets) < 2 * distance**2 * sqrt(steps) * (2 + 3 * sqrt(log(1 + distance * steps)))
    assert regrets[-1] < regrets[0] / 2


def test_adamw_decays_weights_apart_from_the_gradient():
    weight = nn.Parameter(torch.ones(3))
    optimizer = make_optimizer({"name": "adamw", "lr": 0.1, "weight_decay": 0.5}, [weight])
    assert_close(descend(optimizer, weight, [torch.tensor([0.0, 7, -7])]), torch.tensor([0.95, 0.85, 1.05]))


def test_lion_converges_to_the_optimum_within_its_box():
    weight, best = nn.Parameter(torch.zeros(3)), torch.tensor([5.0, -5, 0.2])
    optimizer = make_optimizer({"name": "pytorch_optimizer:Lion", "lr": 0.01, "weight_decay": 2.0}, [weight])
    assert_close(descend(optimizer, weight, [lambda now: now - best] * 400), best.clamp(-0.5, 0.5), atol=0.03, rtol=0)
    assert weight.abs().max() <= 0.5


def test_adafactor_keeps_rows_and_columns_and_is_exact_for_rank_one():
    weight, gradient = nn.Parameter(torch.ones(6, 4)), torch.rand(6).add(1).outer(torch.randn(4))
    optimizer = make_optimizer({"name": "adafactor", "lr": 0.01}, [weight])
    assert_close(descend(optimizer, weight, [gradient]), 1 - 0.01 * gradient.sign())
    assert sum(map(torch.numel, optimizer.state[weight].values())) == 6 + 4 + 1


def test_the_fisher_estimate_of_fadam_is_the_debiased_second_moment_of_adam():
    (ours, reference), gradients = (nn.Parameter(torch.ones(5)) for _ in range(2)), torch.randn(10, 5)
    fadam, adam = make_optimizer({"name": "pytorch_optimizer:FAdam", "lr": 0.01}, [ours]), torch.optim.Adam([reference])
    descend(fadam, ours, gradients)
    descend(adam, reference, gradients)
    assert_close(fadam.state[ours]["fim"], adam.state[reference]["exp_avg_sq"] / (1 - 0.999**10))
