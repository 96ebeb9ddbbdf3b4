"""Two spaces of models from transformers, each with a limit on FLOPs. The tasks use the default loss and metrics."""

from __future__ import annotations

from functools import cache
from importlib import import_module

import torch
from torch import nn
from torch.utils.data import TensorDataset

from benchmarks.backup_workers.fashion_mnist_cnn import FOLDER
from benchmarks.search_quality.spaces import CLASSES, SAMPLES, FlopsLimit, Problem
from ripieno.orchestrator.engine.spaces.search_space import Config
from ripieno.trainers import Split, Task
from ripieno.trainers.data import fashion_mnist, mnist1d


class Vit(Task):
    """A ViT on Fashion-MNIST, in 16 patches."""

    def model(self, width: int, depth: int, mlp: int, heads: int) -> nn.Module:
        transformers = import_module("transformers")
        config = transformers.ViTConfig(
            hidden_size=width,
            num_hidden_layers=depth,
            intermediate_size=mlp,
            num_attention_heads=heads,
            image_size=28,
            patch_size=7,
            num_channels=1,
            num_labels=CLASSES,
            attn_implementation="eager",  # torch does not count the FLOPs of fused attention on a CPU
        )
        model: nn.Module = transformers.ViTForImageClassification(config)
        return model

    def data(self, split: Split) -> TensorDataset:
        return _load_images(split)


class ResNet(Task):
    """A ResNet of three stages on MNIST-1D, as images of one row."""

    def model(self, **sizes: int) -> nn.Module:
        transformers = import_module("transformers")
        config = transformers.ResNetConfig(
            embedding_size=sizes["width0"],
            hidden_sizes=[sizes[f"width{stage}"] for stage in range(3)],
            depths=[sizes[f"depth{stage}"] for stage in range(3)],
            layer_type="basic",
            num_channels=1,
            num_labels=CLASSES,
        )
        model: nn.Module = transformers.ResNetForImageClassification(config)
        return model

    def data(self, split: Split) -> TensorDataset:
        return _load_signals(split)


@cache
def _load_images(split: Split) -> TensorDataset:
    return TensorDataset(*fashion_mnist(split, FOLDER).batch_of(torch.arange(SAMPLES[split])))


@cache
def _load_signals(split: Split) -> TensorDataset:
    signals, labels = mnist1d(split)[: SAMPLES[split]]
    return TensorDataset(signals.unsqueeze(2), labels)


def scale_vit(width: int) -> Config:
    """Return a ViT with ViT-Base's MLP ratio, and one layer and one head for every 16 channels."""
    return {"model.width": width, "model.depth": width // 16, "model.mlp": 4 * width, "model.heads": width // 16}


def scale_resnet(width: int) -> Config:
    """Return a ResNet like ResNet-18, whose stages are equally deep and double in width."""
    widths = {f"model.width{stage}": width << stage for stage in range(3)}
    return widths | {f"model.depth{stage}": width // 8 for stage in range(3)}


VIT_FLOPS = "2 * model.width * (794 + 17 * model.depth * (4 * model.width + 2 * model.mlp + 34))"
RESNET_FLOPS = (
    "2 * model.width0 * (980 + 180 * model.width0 * model.depth0)"
    " + 10 * model.width1 * (10 * model.width0 + 9 * model.width1 * (2 * model.depth1 - 1))"
    " + 6 * model.width2 * (10 * model.width1 + 9 * model.width2 * (2 * model.depth2 - 1))"
    " + 20 * model.width2"
)

# Each limit is just above a uniformly scaled model, so that this baseline wastes none of it.
LIBRARY_PROBLEMS = {
    "ViT": Problem(
        f"{__name__}:Vit",
        {
            "model.width": {"choice": [16, 24, 32, 48]},
            "model.depth": {"choice": [1, 2, 3]},
            "model.mlp": {"choice": [32, 64, 128, 192]},
            "model.heads": {"choice": [1, 2, 4]},
        },
        scale_vit(32),
        FlopsLimit(1_000_000, VIT_FLOPS),
    ),
    "ResNet": Problem(
        f"{__name__}:ResNet",
        {
            "model.width0": {"choice": [4, 8, 12, 16]},
            "model.width1": {"choice": [8, 16, 24, 32]},
            "model.width2": {"choice": [8, 16, 32, 64]},
            **{f"model.depth{stage}": {"choice": [1, 2]} for stage in range(3)},
        },
        scale_resnet(8),
        FlopsLimit(170_000, RESNET_FLOPS),
    ),
}
