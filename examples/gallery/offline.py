"""Offline reinforcement learning: learn to walk around a wall from logged random moves, without new interaction."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

from ripieno import Split, Task

DISCOUNT, EXPECTILE, INVERSE_TEMPERATURE = 0.9, 0.7, 300.0


def move(position, action):
    """Return the next positions in [-1, 1]², and whether they are at the goal. The wall is at x = 0, above y = -0.3."""
    new = (position + 0.4 * action.clamp(-1, 1)).clamp(-1, 1)
    blocked = (position[:, 0] * new[:, 0] <= 0) & (torch.maximum(position[:, 1], new[:, 1]) > -0.3)
    new = torch.stack([torch.where(blocked, position[:, 0], new[:, 0]), new[:, 1]], dim=1)
    return new, (new > 0.5).all(1).float()


def make_mlp(inputs: int, width: int, outputs: int):
    layers = [nn.Linear(inputs, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU()]
    return nn.Sequential(*layers, nn.Linear(width, outputs))


class Agent(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.policy, self.value, self.q = make_mlp(2, width, 2), make_mlp(2, width, 1), make_mlp(4, width, 1)

    def forward(self, position):
        return self.policy(position)


class Maze(Task):
    def model(self, width: int = 64):
        return Agent(width)

    def data(self, split: Split):
        rng = torch.Generator().manual_seed(list(Split).index(split))
        position, action = 2 * torch.rand(2, 16_000 if split is Split.TRAIN else 200, 2, generator=rng) - 1
        return TensorDataset(position, action, *move(position, action))

    def loss(self, model, batch):
        """Source: Kostrikov et al. 2021, implicit Q-learning, arXiv:2110.06169; here without a target network."""
        position, action, next_position, done = batch
        q, value = model.q(torch.cat([position, action], dim=1))[:, 0], model.value(position)[:, 0]
        target = done + DISCOUNT * (1 - done) * model.value(next_position)[:, 0].detach()
        advantage = q.detach() - value
        value_loss = (EXPECTILE - (advantage < 0).float()).abs() * advantage.square()
        weight = (INVERSE_TEMPERATURE * advantage.detach()).clamp(max=4).exp()
        return ((q - target).square() + value_loss + weight * (model(position) - action).square().sum(1)).mean()

    def metrics(self, model, batch):
        """Return the fraction of episodes that reach the goal within 30 steps."""
        position, success = batch[0], torch.zeros_like(batch[3])
        for _ in range(30):
            position, done = move(position, model(position))
            success = torch.maximum(success, done)
        return {"success": success.mean()}
