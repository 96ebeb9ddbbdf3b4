"""Image segmentation: a U-Net separates discs from squares in noisy images."""

import torch
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits
from torch.utils.data import TensorDataset

from ripieno import Split, Task, Weighted

SIDE = 32


def conv_block(inputs: int, outputs: int):
    return nn.Sequential(nn.Conv2d(inputs, outputs, 3, padding=1), nn.GroupNorm(4, outputs), nn.ReLU())


class UNet(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.down = nn.ModuleList([conv_block(1, width), conv_block(width, 2 * width)])
        self.deepest = conv_block(2 * width, 4 * width)
        self.up = nn.ModuleList([conv_block(6 * width, 2 * width), conv_block(3 * width, width)])
        self.last = nn.Conv2d(width, 1, 1)

    def forward(self, images):
        skips, features = [], images
        for block in self.down:
            skips.append(block(features))
            features = nn.functional.max_pool2d(skips[-1], 2)
        features = self.deepest(features)
        for block in self.up:
            features = block(torch.cat([nn.functional.interpolate(features, scale_factor=2), skips.pop()], dim=1))
        return self.last(features)


class Discs(Task):
    def model(self, width: int = 8):
        return UNet(width)

    def data(self, split: Split):
        count, rng = 1000 if split is Split.TRAIN else 200, torch.Generator().manual_seed(list(Split).index(split))
        center, size = (
            torch.rand(2, count, 2, 1, 1, generator=rng) * 24 + 4,
            5 + 3 * torch.rand(2, count, 1, 1, generator=rng),
        )
        offset = (torch.stack(torch.meshgrid(torch.arange(SIDE), torch.arange(SIDE), indexing="ij")) - center).abs()
        disc, square = offset[0].square().sum(1).sqrt() < size[0], offset[1].amax(1) < size[1]
        images = (disc | square) + 0.2 * torch.randn(count, SIDE, SIDE, generator=rng)
        return TensorDataset(images[:, None], disc[:, None].float())

    def loss(self, model, batch):
        return binary_cross_entropy_with_logits(model(batch[0]), batch[1])

    def metrics(self, model, batch):
        predicted, target = model(batch[0]) > 0, batch[1] > 0
        iou = Weighted.of_sums((predicted & target).sum(), (predicted | target).sum())
        return {"loss": self.loss(model, batch).item(), "iou": iou}
