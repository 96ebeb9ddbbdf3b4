"""Parameters that are computed from others, quantization-aware training, and custom autograd functions."""

from __future__ import annotations

import warnings
from typing import Any

import torch
from torch import Tensor, nn
from torch.ao.quantization import FakeQuantize, MovingAverageMinMaxObserver, MovingAveragePerChannelMinMaxObserver
from torch.func import functional_call
from torch.nn.functional import linear
from torch.nn.utils import parametrizations, parametrize

from tests.trainers.zoo.model_case import CLASSES, ModelCase, labeled

FEATURES = labeled(6)


def with_first(change: Any) -> nn.Module:
    return nn.Sequential(change(nn.Linear(6, 5)), nn.Tanh(), nn.Linear(5, CLASSES))


def old_weight_norm(layer: nn.Module) -> nn.Module:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", FutureWarning)
        return nn.utils.weight_norm(layer)


class Symmetric(nn.Module):
    def forward(self, weight: Tensor) -> Tensor:
        return weight.triu() + weight.triu(1).T


def symmetric() -> nn.Module:
    layer = nn.Linear(6, 6)
    parametrize.register_parametrization(layer, "weight", Symmetric())
    return nn.Sequential(layer, nn.Linear(6, CLASSES))


class Quantized(nn.Module):
    """A layer prepared by torch.ao, whose weight and output are rounded to eight bits."""

    def __init__(self, per_channel: bool) -> None:
        super().__init__()
        self.layer, self.head = nn.Linear(6, 5), nn.Linear(5, CLASSES)
        if per_channel:
            options = {
                "dtype": torch.qint8,
                "quant_min": -128,
                "quant_max": 127,
                "qscheme": torch.per_channel_symmetric,
            }
            self.weights = FakeQuantize(MovingAveragePerChannelMinMaxObserver, ch_axis=0, **options)
        else:
            self.weights = FakeQuantize(MovingAverageMinMaxObserver)
        self.outputs = FakeQuantize(MovingAverageMinMaxObserver)

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.outputs(linear(x, self.weights(self.layer.weight), self.layer.bias))
        outputs: Tensor = self.head(torch.relu(hidden))
        return outputs


class Sign(torch.autograd.Function):
    """The straight-through estimator."""

    @staticmethod
    def forward(context: Any, x: Tensor) -> Tensor:
        return x.sign()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> Tensor:
        return gradient


class Binary(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        weight: Tensor = Sign.apply(self.weight)  # type: ignore[no-untyped-call]
        return linear(x, weight * self.weight.detach().abs().mean(), self.bias)


class Reversal(torch.autograd.Function):
    """The identity, and the opposite gradient."""

    @staticmethod
    def forward(context: Any, x: Tensor) -> Tensor:
        return x.clone()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> Tensor:
        return -gradient


class Adversarial(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.features, self.head, self.domain = nn.Linear(6, 5), nn.Linear(5, CLASSES), nn.Linear(5, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        features = torch.tanh(self.features(x))
        reversed_: Tensor = Reversal.apply(features)  # type: ignore[no-untyped-call]
        outputs: Tensor = self.head(features) + self.domain(reversed_)
        return outputs


class Hypernetwork(nn.Module):
    """Its inner layer's weights are computed for each batch, and used by functional_call."""

    def __init__(self) -> None:
        super().__init__()
        self.inner, self.maker = nn.Linear(6, CLASSES), nn.Linear(6, 6 * CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        weight = self.inner.weight + self.maker(x.mean(dim=0)).view(CLASSES, 6)
        outputs: Tensor = functional_call(self.inner, {"weight": weight}, (x,))
        return outputs


CASES = [
    ModelCase("weight norm", lambda: with_first(parametrizations.weight_norm), FEATURES),
    ModelCase("legacy weight norm", lambda: with_first(old_weight_norm), FEATURES),
    ModelCase("spectral norm", lambda: with_first(parametrizations.spectral_norm), FEATURES),
    ModelCase("legacy spectral norm", lambda: with_first(nn.utils.spectral_norm), FEATURES),
    ModelCase("orthogonal", lambda: with_first(parametrizations.orthogonal), FEATURES),
    ModelCase("symmetric", symmetric, FEATURES),
    ModelCase("per-tensor QAT", lambda: Quantized(per_channel=False), FEATURES),
    ModelCase("per-channel QAT", lambda: Quantized(per_channel=True), FEATURES),
    ModelCase("binary weights", lambda: with_first(lambda layer: Binary(6, 5)), FEATURES),
    ModelCase("gradient reversal", Adversarial, FEATURES),
    ModelCase("hypernetwork", Hypernetwork, FEATURES),
]
