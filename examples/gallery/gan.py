"""A generative adversarial network as one Task: two networks, two losses and two optimizers."""

import torch
from torch import nn
from torch.func import functional_call
from torch.nn.functional import softplus
from torch.utils.data import TensorDataset

from ripieno import Split, Task


def make_mlp(inputs: int, outputs: int):
    return nn.Sequential(
        nn.Linear(inputs, 128), nn.LeakyReLU(0.2), nn.Linear(128, 128), nn.LeakyReLU(0.2), nn.Linear(128, outputs)
    )


class Ring(Task):
    """A mixture of eight Gaussians on a circle."""

    def model(self):
        return nn.ModuleDict({"generator": make_mlp(8, 2), "critic": make_mlp(2, 1)})

    def data(self, split: Split):
        rng = torch.Generator().manual_seed(list(Split).index(split))
        angles = torch.randint(8, (8000,), generator=rng) * torch.pi / 4
        centers = torch.stack([angles.cos(), angles.sin()], dim=1)
        return TensorDataset(centers + 0.05 * torch.randn(8000, 2, generator=rng))

    def loss(self, model, batch):
        """Sum the critic's and the generator's loss. Each detaches the other network, so it trains only its own."""
        (real,) = batch
        critic, fake = model["critic"], model["generator"](torch.randn(len(real), 8, device=real.device))
        frozen = {name: parameter.detach() for name, parameter in critic.named_parameters()}
        critic_loss = softplus(critic(fake.detach())).mean() + softplus(-critic(real)).mean()
        return critic_loss + softplus(-functional_call(critic, frozen, (fake,))).mean()
