"""An implicit neural representation: a photograph as a function from coordinates to color."""

import torch
from sklearn.datasets import load_sample_image
from torch import nn
from torch.utils.data import TensorDataset

from ripieno import Split, Task

SIDE = 128


def load_image():
    """Return the image [3, SIDE, SIDE], with values in [0, 1]."""
    pixels = torch.tensor(load_sample_image("flower.jpg")).permute(2, 0, 1)[None, :, :, 100:527] / 255
    return nn.functional.interpolate(pixels, (SIDE, SIDE), mode="area")[0]


class Field(nn.Module):
    """An MLP on random Fourier features. Source: Tancik et al. 2020, arXiv:2006.10739."""

    def __init__(self, waves: int) -> None:
        super().__init__()
        self.register_buffer("waves", 2 * torch.pi * 6 * torch.randn(2, waves))  # frequencies
        self.net = nn.Sequential(
            nn.Linear(2 * waves, 128), nn.ReLU(), nn.Linear(128, 128), nn.ReLU(), nn.Linear(128, 3)
        )

    def forward(self, coordinates):
        angles = coordinates @ self.waves
        return self.net(torch.cat([angles.sin(), angles.cos()], dim=1)).sigmoid()


class Flower(Task):
    def model(self, waves: int = 64):
        return Field(waves)

    def data(self, split: Split):
        """Train on every second pixel, and evaluate on the others."""
        row, column = torch.meshgrid(torch.arange(SIDE), torch.arange(SIDE), indexing="ij")
        mask = (row + column) % 2 == (split is not Split.TRAIN)
        coordinates = torch.stack([row[mask], column[mask]], dim=1) / SIDE
        return TensorDataset(coordinates, load_image()[:, mask].T)

    def loss(self, model, batch):
        return (model(batch[0]) - batch[1]).square().mean()

    def summary(self, metrics):
        return {"psnr": -10 * torch.tensor(metrics["loss"]).log10().item()}
