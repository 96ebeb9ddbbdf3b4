"""Quantization-aware training with low-bit weights."""

from torch import nn
from torch.nn.utils.parametrize import register_parametrization

from ripieno import Split, Task
from ripieno.data import digits


class Rounded(nn.Module):
    """Weight quantization with a straight-through gradient. Source: Bengio et al. 2013, arXiv:1308.3432."""

    def __init__(self, bits: int) -> None:
        super().__init__()
        self.max_level = 2 ** (bits - 1) - 1

    def forward(self, weight):
        scale = weight.detach().abs().amax(dim=1, keepdim=True) / self.max_level
        return weight + ((weight / scale).round() * scale - weight).detach()


class Digits(Task):
    def model(self, width: int = 64, bits: int = 2):
        layers = nn.Sequential(nn.Flatten(), nn.Linear(64, width), nn.ReLU(), nn.Linear(width, 10))
        for index in (1, 3):
            register_parametrization(layers[index], "weight", Rounded(bits))
        return layers

    def data(self, split: Split):
        return digits(split)
