"""Convolutions, their normalization layers, and transformers over patches."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from tests.trainers.zoo.model_case import CLASSES, Batch, ModelCase, labeled

IMAGES = labeled(2, 8, 8)


class Residual(nn.Module):
    def __init__(self, norm: nn.Module) -> None:
        super().__init__()
        self.convolution, self.norm = nn.Conv2d(4, 4, 3, padding=1, bias=False), norm

    def forward(self, x: Tensor) -> Tensor:
        return torch.relu(x + self.norm(self.convolution(x)))


class SqueezeExcite(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.squeeze, self.excite = nn.Conv2d(4, 2, 1), nn.Conv2d(2, 4, 1)

    def forward(self, x: Tensor) -> Tensor:
        return x * torch.sigmoid(self.excite(torch.relu(self.squeeze(x.mean((2, 3), keepdim=True)))))


class StochasticDepth(Residual):
    def forward(self, x: Tensor) -> Tensor:
        if self.training and torch.rand(()) < 0.5:
            return x
        return super().forward(x)


class FrozenNorm(nn.Module):
    """Overrides `train` to keep its BatchNorm layers in eval mode, as detection models do."""

    def __init__(self) -> None:
        super().__init__()
        self.body = body(Residual(nn.BatchNorm2d(4)))

    def train(self, mode: bool = True) -> FrozenNorm:
        super().train(mode)
        for child in self.modules():
            if isinstance(child, nn.BatchNorm2d):
                child.eval()
        return self

    def forward(self, x: Tensor) -> Tensor:
        outputs: Tensor = self.body(x)
        return outputs


class VisionTransformer(nn.Module):
    """A small vision transformer."""

    def __init__(self) -> None:
        super().__init__()
        self.patch = nn.Conv2d(2, 8, 4, stride=4)
        self.token = nn.Parameter(torch.zeros(1, 1, 8))
        self.position = nn.Parameter(torch.randn(1, 5, 8) * 0.02)
        layer = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.1, batch_first=True)
        self.encoder = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
        self.head = nn.Linear(8, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        patches = self.patch(x).flatten(2).transpose(1, 2)
        tokens = torch.cat([self.token.expand(len(x), -1, -1), patches], dim=1) + self.position
        outputs: Tensor = self.head(self.encoder(tokens)[:, 0])
        return outputs


class UNet(nn.Module):
    """A U-Net with one skip."""

    def __init__(self) -> None:
        super().__init__()
        self.down, self.up = nn.Conv2d(2, 4, 2, stride=2), nn.ConvTranspose2d(4, 2, 2, stride=2)
        self.out = nn.Conv2d(4, 2, 1)

    def forward(self, x: Tensor) -> Tensor:
        outputs: Tensor = self.out(torch.cat([x, self.up(torch.relu(self.down(x)))], dim=1))
        return outputs


def body(*middle: nn.Module) -> nn.Sequential:
    return nn.Sequential(nn.Conv2d(2, 4, 3, padding=1), *middle, nn.Flatten(), nn.Linear(256, CLASSES))


def reconstruct(model: nn.Module, batch: Batch) -> Tensor:
    return (model(batch[0]) - batch[0]).square().mean()


def channels_last() -> nn.Module:
    model = body(Residual(nn.GroupNorm(2, 4)))
    return model.to(memory_format=torch.channels_last)  # type: ignore[call-overload,no-any-return]


CASES = [
    ModelCase("convolutions", lambda: body(nn.ReLU(), nn.Dropout(0.3)), IMAGES),
    ModelCase("batch norm", lambda: body(Residual(nn.BatchNorm2d(4))), IMAGES),
    ModelCase("batch norm with momentum=None", lambda: body(Residual(nn.BatchNorm2d(4, momentum=None))), IMAGES),
    ModelCase("group norm", lambda: body(Residual(nn.GroupNorm(2, 4))), IMAGES),
    ModelCase("instance norm", lambda: body(nn.InstanceNorm2d(4, affine=True, track_running_stats=True)), IMAGES),
    ModelCase("squeeze and excite", lambda: body(SqueezeExcite(), nn.Conv2d(4, 4, 3, padding=1, groups=4)), IMAGES),
    ModelCase("stochastic depth", lambda: body(*(StochasticDepth(nn.GroupNorm(1, 4)) for _ in range(3))), IMAGES),
    ModelCase("frozen batch norm", FrozenNorm, IMAGES),
    ModelCase("vision transformer", VisionTransformer, IMAGES),
    ModelCase("u-net", UNet, IMAGES, reconstruct),
    ModelCase("channels last", channels_last, IMAGES),
]
