"""Treatment effect estimation, with one output for treated people and one for controls."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

from ripieno import Split, Task


class TwoHeads(nn.Module):
    """Source: Shalit et al. 2017, TARNet, arXiv:1606.03976."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.shared = nn.Sequential(nn.Linear(5, width), nn.ELU(), nn.Linear(width, width), nn.ELU())
        self.heads = nn.Linear(width, 2)

    def forward(self, inputs):
        return self.heads(self.shared(inputs))


class Effect(Task):
    def model(self, width: int = 64):
        return TwoHeads(width)

    def data(self, split: Split):
        """Generate confounded data: older people are treated more often, but younger ones benefit more."""
        rng = torch.Generator().manual_seed(list(Split).index(split))
        inputs = torch.randn(4000, 5, generator=rng)
        treated = torch.rand(4000, generator=rng) < inputs[:, 0].sigmoid()
        effect = 2 * (-inputs[:, 0]).sigmoid() * (1 + inputs[:, 1].tanh())
        outcome = inputs[:, 2] * inputs[:, 3] + inputs[:, 0] + treated * effect + 0.3 * torch.randn(4000, generator=rng)
        return TensorDataset(inputs, treated.long(), outcome, effect)

    def loss(self, model, batch):
        inputs, treated, outcome, _ = batch
        return (model(inputs).gather(1, treated[:, None])[:, 0] - outcome).square().mean()

    def metrics(self, model, batch):
        """Compute the loss and `pehe`, the mean squared error of the individual effect, which is never observed."""
        y0, y1 = model(batch[0]).T
        return {"loss": self.loss(model, batch).item(), "pehe": (y1 - y0 - batch[3]).square().mean()}
