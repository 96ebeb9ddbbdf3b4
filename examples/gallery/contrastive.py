"""Contrastive learning (SimCLR): embeddings of digits, trained without labels."""

import torch
from torch import nn
from torch.nn.functional import cross_entropy, normalize

from ripieno import Each, Split, Task
from ripieno.data import digits


def augment(images):
    """Shift the images by up to one pixel, scale their intensity and add noise."""
    shifted = torch.roll(images, tuple(torch.randint(-1, 2, (2,)).tolist()), dims=(2, 3))
    scale = 0.7 + 0.6 * torch.rand(len(images), 1, 1, 1, device=images.device)
    return shifted * scale + 0.15 * torch.randn_like(images)


class Views(Task):
    def model(self, width: int = 32):
        layers = [nn.Conv2d(1, width, 3, padding=1), nn.ReLU(), nn.Conv2d(width, width, 3, stride=2), nn.ReLU()]
        return nn.Sequential(*layers, nn.Flatten(), nn.Linear(9 * width, 32))

    def data(self, split: Split):
        return digits(split)

    def loss(self, model, batch):
        """Source: Chen et al. 2020, SimCLR, arXiv:2002.05709, equation 1, applied in one direction."""
        first, second = (normalize(model(augment(batch[0]))) for _ in range(2))
        return cross_entropy(first @ second.T / 0.2, torch.arange(len(first), device=first.device))

    def metrics(self, model, batch):
        return {"embeddings": Each(normalize(model(batch[0]))), "digits": Each(batch[1])}

    def summary(self, metrics):
        """Compute the nearest-neighbor accuracy of the embeddings."""
        similarity = (metrics["embeddings"] @ metrics["embeddings"].T).fill_diagonal_(-1)
        return {"accuracy": (metrics["digits"][similarity.argmax(1)] == metrics["digits"]).double().mean().item()}
