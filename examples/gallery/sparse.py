"""Sparse training: 90% of the weights are zero, and the sparsity pattern is learned too."""

from torch import nn
from torch.nn.utils.parametrize import register_parametrization

from ripieno import Split, Task
from ripieno.data import digits


class Largest(nn.Module):
    """Mask all but the largest weights. Masked weights still get gradients, so they can return.

    Source: Evci et al. 2020, arXiv:1911.11134, with gradient-based regrowth at every step.
    """

    def __init__(self, density: float) -> None:
        super().__init__()
        self.density = density

    def forward(self, weight):
        threshold = weight.abs().flatten().kthvalue(int((1 - self.density) * weight.numel())).values
        return weight + (weight * (weight.abs() > threshold) - weight).detach()


class Digits(Task):
    def model(self, width: int = 128, part: float = 0.1):
        layers = nn.Sequential(nn.Flatten(), nn.Linear(64, width), nn.ReLU(), nn.Linear(width, 10))
        for index in (1, 3):
            register_parametrization(layers[index], "weight", Largest(part))
        return layers

    def data(self, split: Split):
        return digits(split)
