"""A physics-informed network that solves the damped spring equation x'' + 0.4 x' + 4 x = 0 without labels."""

import torch
from torch import nn
from torch.autograd import grad
from torch.utils.data import TensorDataset

from ripieno import Split, Task

END_S = 4.0


def solve_exactly(times):
    """Return the exact solution for x(0) = 1 and x'(0) = 0."""
    omega = (4 - 0.2**2) ** 0.5
    return torch.exp(-0.2 * times) * (torch.cos(omega * times) + 0.2 / omega * torch.sin(omega * times))


class Spring(Task):
    def model(self, width: int = 64):
        return nn.Sequential(nn.Linear(1, width), nn.Tanh(), nn.Linear(width, width), nn.Tanh(), nn.Linear(width, 1))

    def data(self, split: Split):
        rng = torch.Generator().manual_seed(list(Split).index(split))
        return TensorDataset(END_S * torch.rand(1000, 1, generator=rng))

    def loss(self, model, batch):
        times = batch[0].requires_grad_()
        position = self.predict_position(model, times)
        (velocity,) = grad(position.sum(), times, create_graph=True)
        (acceleration,) = grad(velocity.sum(), times, create_graph=True)
        return (acceleration + 0.4 * velocity + 4 * position).square().mean()

    def metrics(self, model, batch):
        return {"error": (self.predict_position(model, batch[0]) - solve_exactly(batch[0])).abs().mean()}

    def predict_position(self, model, times):
        """Predict the position, in a form that satisfies both initial conditions for any network."""
        return 1 + times**2 * model(times)
