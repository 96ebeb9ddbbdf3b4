"""A state-space model with complex parameters reads each digit as a sequence of 64 pixels."""

import torch
from torch import nn

from ripieno import Split, Task
from ripieno.data import digits


class DiagonalStateSpace(nn.Module):
    """x' = Ax + u, y = Re(Cx) + Du per channel, as one convolution. Source: Gu et al. 2022, S4D, arXiv:2206.11893."""

    def __init__(self, width: int, states: int = 8) -> None:
        super().__init__()
        self.log_step = nn.Parameter(torch.empty(width, 1).uniform_(-4, -2))
        self.log_decay = nn.Parameter(torch.full((width, states), 0.5).log())
        self.frequency = nn.Parameter(torch.pi * torch.arange(states).float().repeat(width, 1))
        self.readout = nn.Parameter(torch.randn(width, states, dtype=torch.complex64))
        self.skip = nn.Parameter(torch.randn(width))
        self.norm, self.mix = nn.LayerNorm(width), nn.Sequential(nn.GELU(), nn.Linear(width, width))

    def forward(self, inputs):
        length, poles = inputs.shape[1], torch.complex(-self.log_decay.exp(), self.frequency)
        scaled_poles = poles * self.log_step.exp()
        powers = (scaled_poles * torch.arange(length, device=inputs.device)[:, None, None]).exp()
        kernel = 2 * (self.readout * (scaled_poles.exp() - 1) / poles * powers).sum(2).real
        spectrum = torch.fft.rfft(inputs, 2 * length, dim=1) * torch.fft.rfft(kernel, 2 * length, dim=0)
        outputs = torch.fft.irfft(spectrum, 2 * length, dim=1)[:, :length] + self.skip * inputs
        return self.norm(inputs + self.mix(outputs))


class Reader(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(1, width), DiagonalStateSpace(width), DiagonalStateSpace(width))
        self.head = nn.Linear(width, 10)

    def forward(self, images):
        return self.head(self.layers(images.flatten(1)[:, :, None]).mean(1))


class Sequences(Task):
    def model(self, width: int = 16):
        return Reader(width)

    def data(self, split: Split):
        return digits(split)
