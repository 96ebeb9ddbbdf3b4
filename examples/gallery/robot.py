"""Inverse dynamics of a two-joint arm: predict the torques that produce a motion."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

from ripieno import Split, Task


def compute_torques(q, dq, ddq):
    """Compute the torques [n, 2] for two links of 1 m and 1 kg, from the joint angles `q` and their derivatives.

    Source: Spong et al., Robot Modeling and Control, section 7.3.
    """
    q2, q12 = q[:, 1], q.sum(1)
    m12, h = 1 / 3 + q2.cos() / 2, q2.sin() / 2
    first = (5 / 3 + q2.cos()) * ddq[:, 0] + m12 * ddq[:, 1] - h * (2 * dq[:, 0] + dq[:, 1]) * dq[:, 1]
    second = m12 * ddq[:, 0] + ddq[:, 1] / 3 + h * dq[:, 0] ** 2
    gravity = 9.8 * q12.cos() / 2
    return torch.stack([first + 9.8 * 1.5 * q[:, 0].cos() + gravity, second + gravity], dim=1)


class Arm(Task):
    def model(self, width: int = 128):
        return nn.Sequential(nn.Linear(8, width), nn.SiLU(), nn.Linear(width, width), nn.SiLU(), nn.Linear(width, 2))

    def data(self, split: Split):
        rng = torch.Generator().manual_seed(list(Split).index(split))
        q = 2 * torch.pi * torch.rand(5000, 2, generator=rng)
        dq, ddq = torch.randn(2, 5000, 2, generator=rng)
        return TensorDataset(torch.cat([q.cos(), q.sin(), dq, ddq], dim=1), compute_torques(q, dq, ddq))

    def loss(self, model, batch):
        return (model(batch[0]) - batch[1]).square().mean()
