"""A diffusion model (DDPM) of the two-moons dataset."""

import torch
from sklearn.datasets import make_moons
from torch import nn
from torch.utils.data import TensorDataset

from ripieno import Split, Task

STEPS = 50
BETA = torch.linspace(1e-4, 0.2, STEPS)
ALPHA_BAR = torch.cumprod(1 - BETA, 0)  # the fraction of the signal's variance left after each step


class Denoiser(nn.Module):
    """An MLP that predicts the noise from Fourier features of the position and the time step."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.register_buffer("waves", 2.0 ** torch.arange(5))  # frequencies
        layers = [nn.Linear(33, width), nn.SiLU(), nn.Linear(width, width), nn.SiLU(), nn.Linear(width, 2)]
        self.net = nn.Sequential(*layers)

    def forward(self, points, steps):
        inputs = torch.cat([points, steps[:, None] / STEPS], dim=1)
        angles = (inputs[:, :, None] * self.waves).flatten(1)
        return self.net(torch.cat([inputs, angles.sin(), angles.cos()], dim=1))

    @torch.no_grad()
    def sample(self, count: int):
        """Sample new points. Source: Ho et al. 2020, arXiv:2006.11239, algorithm 2."""
        points = torch.randn(count, 2, device=self.waves.device)
        for step in reversed(range(STEPS)):
            noise = self(points, torch.full((count,), step, device=points.device))
            points = (points - BETA[step] / (1 - ALPHA_BAR[step]).sqrt() * noise) / (1 - BETA[step]).sqrt()
            points += BETA[step].sqrt() * torch.randn_like(points) * (step > 0)
        return points


class Moons(Task):
    def model(self, width: int = 128):
        return Denoiser(width)

    def data(self, split: Split):
        points, _ = make_moons(
            4000 if split is Split.TRAIN else 1000, noise=0.05, random_state=list(Split).index(split)
        )
        return TensorDataset(torch.tensor(points, dtype=torch.float32))

    def loss(self, model, batch):
        (points,) = batch
        steps, noise = torch.randint(STEPS, (len(points),), device=points.device), torch.randn_like(points)
        alpha_bar = ALPHA_BAR.to(points.device)[steps, None]
        return (model(alpha_bar.sqrt() * points + (1 - alpha_bar).sqrt() * noise, steps) - noise).square().mean()
