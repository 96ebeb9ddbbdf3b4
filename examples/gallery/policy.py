"""Policy gradient on CartPole. The dataset holds initial states, and the loss plays episodes from them."""

import torch
from torch import nn
from torch.distributions import Categorical
from torch.utils.data import TensorDataset

from ripieno import Split, Task

STEPS = 200


def step(state, action):
    """Advance the states [n, 4]: position, velocity, angle, angular velocity.

    Source: Barto et al. 1983, with Gym's constants.
    """
    _, velocity, angle, omega = state.T
    force = (action * 20.0 - 10 + 0.05 * omega**2 * angle.sin()) / 1.1
    angular_acc = (9.8 * angle.sin() - angle.cos() * force) / (0.5 * (4 / 3 - 0.1 * angle.cos() ** 2 / 1.1))
    acceleration = force - 0.05 * angular_acc * angle.cos() / 1.1
    return state + 0.02 * torch.stack([velocity, acceleration, omega, angular_acc], dim=1)


class Balance(Task):
    def model(self, width: int = 32):
        return nn.Sequential(nn.Linear(4, width), nn.Tanh(), nn.Linear(width, 2))

    def data(self, split: Split):
        rng = torch.Generator().manual_seed(list(Split).index(split))
        return TensorDataset(0.1 * torch.rand(1600 if split is Split.TRAIN else 100, 4, generator=rng) - 0.05)

    def loss(self, model, batch):
        """Source: Williams 1992, REINFORCE, with the batch's mean return at each time step as the baseline."""
        log_probs, alive = self.rollout(model, batch[0])
        returns = alive.flip(0).cumsum(0).flip(0)
        advantage = (returns - returns.mean(1, keepdim=True)) / (returns.std() + 1)
        return -(log_probs * advantage * alive).sum() / alive.sum()

    def metrics(self, model, batch):
        return {"steps": self.rollout(model, batch[0])[1].sum(0).mean()}

    def rollout(self, model, state):
        """Play episodes. Return the actions' log-probabilities [steps, n], and a 0/1 mask of the upright poles."""
        log_probs, alive, upright = [], [], state.new_ones(len(state))
        for _ in range(STEPS):
            distribution = Categorical(logits=model(state))
            action = distribution.sample()
            log_probs.append(distribution.log_prob(action))
            alive.append(upright)
            with torch.no_grad():
                state = step(state, action)
                upright = upright * (state[:, 0].abs() < 2.4) * (state[:, 2].abs() < 0.21)
        return torch.stack(log_probs), torch.stack(alive)
