"""A variational autoencoder of handwritten digits."""

import torch
from torch import nn

from ripieno import Split, Task
from ripieno.data import digits


class Vae(nn.Module):
    """A VAE for 8x8 images with `latent` dimensions."""

    def __init__(self, latent: int) -> None:
        super().__init__()
        self.encoder = nn.Sequential(nn.Flatten(), nn.Linear(64, 128), nn.SiLU(), nn.Linear(128, 2 * latent))
        self.decoder = nn.Sequential(nn.Linear(latent, 128), nn.SiLU(), nn.Linear(128, 64), nn.Unflatten(1, (1, 8, 8)))

    def forward(self, images):
        mean, log_variance = self.encoder(images).chunk(2, dim=1)
        sample = mean + torch.randn_like(mean) * (log_variance / 2).exp()
        return self.decoder(sample), mean, log_variance


class Digits(Task):
    def model(self, latent: int = 8):
        return Vae(latent)

    def data(self, split: Split):
        return digits(split)

    def loss(self, model, batch):
        """Compute the negative ELBO in nats per image, up to a constant."""
        images = batch[0]
        decoded, mean, log_variance = model(images)
        kl = (mean**2 + log_variance.exp() - 1 - log_variance).sum(1) / 2
        return ((decoded - images) ** 2).sum((1, 2, 3)).mean() + kl.mean()
