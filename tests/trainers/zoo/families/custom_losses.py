"""Models beyond classifiers, whose losses have several terms, randomness or their own derivatives."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import (
    binary_cross_entropy_with_logits,
    cosine_similarity,
    cross_entropy,
    gaussian_nll_loss,
    linear,
    normalize,
    triplet_margin_loss,
)

from tests.trainers.zoo.model_case import CLASSES, Batch, ModelCase, labeled

FEATURES = labeled(6)
POINTS = labeled(1)


def mlp(inputs: int, outputs: int) -> nn.Sequential:
    return nn.Sequential(nn.Linear(inputs, 5), nn.Tanh(), nn.Linear(5, outputs))


def module_dict(**parts: nn.Module) -> nn.Module:
    return nn.ModuleDict(parts)


def gan_loss(model: Any, batch: Batch) -> Tensor:
    """Generator and critic losses in one, with the critic detached in the generator's term."""
    real, maker, critic = batch[0], model["generator"], model["critic"]
    fake = maker(torch.randn(len(real), 3, device=real.device))
    truth = real.new_ones(len(real), 1)
    of_critic = binary_cross_entropy_with_logits(critic(real), truth) + binary_cross_entropy_with_logits(
        critic(fake.detach()), 1 - truth
    )
    critic.requires_grad_(False)
    of_maker = binary_cross_entropy_with_logits(critic(fake), truth)
    critic.requires_grad_(True)
    return of_critic + of_maker


def gradient_penalty_loss(model: Any, batch: Batch) -> Tensor:
    """The WGAN-GP loss."""
    real, fake = batch[0], model["generator"](torch.randn(len(batch[0]), 3, device=batch[0].device))
    mixed = torch.lerp(real, fake.detach(), torch.rand(len(real), 1, device=real.device)).requires_grad_()
    with torch.enable_grad():
        (slope,) = torch.autograd.grad(model["critic"](mixed).sum(), mixed, create_graph=True)
    return (model["critic"](fake) - model["critic"](real)).mean() + 10 * (slope.norm(dim=1) - 1).square().mean()


def vae_loss(model: Any, batch: Batch) -> Tensor:
    mean, log_variance = model["encoder"](batch[0]).chunk(2, dim=1)
    drawn = mean + torch.randn_like(mean) * (log_variance / 2).exp()
    divergence = (mean.square() + log_variance.exp() - 1 - log_variance).sum(dim=1).mean() / 2
    return (model["decoder"](drawn) - batch[0]).square().sum(dim=1).mean() + divergence


def contrastive(model: Any, batch: Batch) -> Tensor:
    views = [normalize(model(batch[0] + 0.1 * torch.randn_like(batch[0])), dim=1) for _ in range(2)]
    return cross_entropy(views[0] @ views[1].T / 0.1, torch.arange(len(batch[0]), device=batch[0].device))


def triplets(model: Any, batch: Batch) -> Tensor:
    anchors = model(batch[0])
    return triplet_margin_loss(anchors, anchors.roll(1, 0), anchors.roll(2, 0))


class ArcFace(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.body, self.centres = mlp(6, 4), nn.Parameter(torch.randn(CLASSES, 4))

    def forward(self, x: Tensor, targets: Tensor) -> Tensor:
        cosines = linear(normalize(self.body(x)), normalize(self.centres)).clamp(-0.99, 0.99)
        angles = cosines.acos() + 0.2 * nn.functional.one_hot(targets, CLASSES)
        return 8 * angles.cos()


def arcface_loss(model: Any, batch: Batch) -> Tensor:
    return cross_entropy(model(*batch), batch[1])


def diffusion_loss(model: Any, batch: Batch) -> Tensor:
    """The diffusion loss at a random time step."""
    times = torch.randint(1, 10, (len(batch[0]), 1), device=batch[0].device) / 10
    noise = torch.randn_like(batch[0])
    noised = (1 - times).sqrt() * batch[0] + times.sqrt() * noise
    return (model(torch.cat([noised, times], dim=1)) - noise).square().mean()


def pinn_loss(model: Any, batch: Batch) -> Tensor:
    """u'' = -u and u(0) = 1, by derivatives of the network."""
    with torch.enable_grad():
        at = batch[0].clone().requires_grad_()
        u = model(at)
        (first,) = torch.autograd.grad(u.sum(), at, create_graph=True)
        (second,) = torch.autograd.grad(first.sum(), at, create_graph=True)
    return (second + u).square().mean() + (model(u.new_zeros(1, 1)) - 1).square().mean()


def neural_ode_loss(model: Any, batch: Batch) -> Tensor:
    """A neural ODE, solved with Euler steps."""
    state = batch[0]
    for _ in range(4):
        state = state + 0.25 * model["field"](state)
    return cross_entropy(model["head"](state), batch[1])


def mixture_density_loss(model: Any, batch: Batch) -> Tensor:
    mean, scale = model(batch[0]).chunk(2, dim=1)
    return gaussian_nll_loss(mean, batch[1][:, None].float(), scale.exp())


def simsiam_loss(model: Any, batch: Batch) -> Tensor:
    """SimSiam: the other view's gradient is stopped."""
    one, other = (model["body"](batch[0] + 0.1 * torch.randn_like(batch[0])) for _ in range(2))
    sides = (cosine_similarity(model["head"](a), b.detach()).mean() for a, b in ((one, other), (other, one)))
    return -sum(sides, start=torch.zeros(()))


def multi_task_loss(model: Any, batch: Batch) -> Tensor:
    """Two heads, weighted by learned uncertainties."""
    hidden = model["body"](batch[0])
    losses = torch.stack(
        [cross_entropy(model["one"](hidden), batch[1]), (model["other"](hidden) - batch[0]).square().mean()]
    )
    weights = model["weights"][0]
    total: Tensor = (losses * (-weights).exp() + weights).sum()
    return total


class Experts(nn.Module):
    """A mixture that sends each batch to one expert: the others get no gradient."""

    def __init__(self) -> None:
        super().__init__()
        self.router = nn.Linear(6, 4)
        self.experts = nn.ModuleList(nn.Linear(6, CLASSES) for _ in range(4))

    def forward(self, x: Tensor) -> Tensor:
        scores = self.router(x).mean(dim=0).softmax(dim=0)
        chosen = int(scores.argmax())
        outputs: Tensor = scores[chosen] * self.experts[chosen](x)
        return outputs


class RandomBranches(nn.Module):
    """Its branches are chosen at random, and one is never used."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(6)
        self.branches = nn.ModuleList(nn.Linear(6, CLASSES) for _ in range(3))
        self.scale = nn.Parameter(torch.ones(()))

    def forward(self, x: Tensor) -> Tensor:
        chosen = int(torch.randint(0, 2, ()))
        outputs: Tensor = self.scale * self.branches[chosen](self.norm(x))
        return outputs


def multi_task_model() -> nn.Module:
    return module_dict(
        body=nn.Linear(6, 5),
        one=nn.Linear(5, CLASSES),
        other=nn.Linear(5, 6),
        weights=nn.ParameterList([torch.zeros(2)]),
    )


CASES = [
    ModelCase("gan", lambda: module_dict(generator=mlp(3, 6), critic=mlp(6, 1)), FEATURES, gan_loss),
    ModelCase(
        "gan with gradient penalty",
        lambda: module_dict(generator=mlp(3, 6), critic=mlp(6, 1)),
        FEATURES,
        gradient_penalty_loss,
    ),
    ModelCase("vae", lambda: module_dict(encoder=mlp(6, 4), decoder=mlp(2, 6)), FEATURES, vae_loss),
    ModelCase("contrastive", lambda: mlp(6, 4), FEATURES, contrastive),
    ModelCase("stop-gradient", lambda: module_dict(body=mlp(6, 4), head=mlp(4, 4)), FEATURES, simsiam_loss),
    ModelCase("triplets", lambda: mlp(6, 4), FEATURES, triplets),
    ModelCase("arcface", ArcFace, FEATURES, arcface_loss),
    ModelCase("diffusion", lambda: mlp(7, 6), FEATURES, diffusion_loss),
    ModelCase("physics-informed", lambda: mlp(1, 1), POINTS, pinn_loss),
    ModelCase(
        "neural ode", lambda: module_dict(field=mlp(6, 6), head=nn.Linear(6, CLASSES)), FEATURES, neural_ode_loss
    ),
    ModelCase("mixture density", lambda: mlp(6, 2), FEATURES, mixture_density_loss),
    ModelCase("multi-task", multi_task_model, FEATURES, multi_task_loss),
    ModelCase("experts", Experts, FEATURES),
    ModelCase("random branches", RandomBranches, FEATURES),
]
