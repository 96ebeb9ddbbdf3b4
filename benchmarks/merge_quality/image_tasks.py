"""Variants of Fashion-MNIST as tasks, and the training of an MLP on them in plain PyTorch."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from ripieno.trainers import Split
from ripieno.trainers.data import Images, digits, fashion_mnist

FOLDER = Path("/usr/share/datasets/fashion-mnist")
BASE_SAMPLES, VALIDATION, BATCH, BASE_EPOCHS = 10_000, 2_000, 64, 6

Weights = dict[str, Tensor]
Network: TypeAlias = Callable[[int], nn.Sequential]
"""Builds a network from a seed. Its last layer is the head."""


@dataclass(frozen=True)
class Data:
    """Float images [N, 1, side, side] in [0, 1], and int64 labels [N]."""

    images: Tensor
    labels: Tensor

    def first(self, count: int) -> Data:
        return Data(self.images[:count], self.labels[:count])


def load(split: Split) -> Data:
    images: Images = fashion_mnist(split, FOLDER) if FOLDER.is_dir() else digits(split)
    scale = 255.0 if FOLDER.is_dir() else 16.0
    return Data(images.pixels.unsqueeze(1).float() / scale, images.labels)


def model(seed: int) -> nn.Sequential:
    """Build a 784-256-128-10 MLP."""
    torch.manual_seed(seed)
    inputs = 784 if FOLDER.is_dir() else 64
    return nn.Sequential(
        nn.Flatten(), nn.Linear(inputs, 256), nn.ReLU(), nn.Linear(256, 128), nn.ReLU(), nn.Linear(128, 10)
    )


def get_state(module: nn.Module) -> Weights:
    return {name: tensor.detach().clone() for name, tensor in module.state_dict().items()}


def train(
    start: Weights,
    data: Data,
    *,
    epochs: int,
    lr: float,
    seed: int,
    frozen_head: bool = False,
    network: Network = model,
) -> Weights:
    """Return the last weights of `train_epochs`."""
    *_, weights = train_epochs(start, data, epochs=epochs, lr=lr, seed=seed, frozen_head=frozen_head, network=network)
    return weights


def train_epochs(
    start: Weights,
    data: Data,
    *,
    epochs: int,
    lr: float,
    seed: int,
    frozen_head: bool = False,
    network: Network = model,
    decays: bool = False,
) -> Iterator[Weights]:
    """Train with Adam, in a data order given by the seed, and yield the weights after each epoch.

    With `decays`, the learning rate falls linearly from epoch to epoch.
    """
    module = network(0)
    module.load_state_dict(start)
    if frozen_head:
        module[-1].requires_grad_(False)
    optimizer = torch.optim.Adam([p for p in module.parameters() if p.requires_grad], lr=lr)
    generator = torch.Generator().manual_seed(seed)
    for epoch in range(epochs):
        if decays:
            optimizer.param_groups[0]["lr"] = lr * (1 - epoch / epochs)
        for indices in torch.split(torch.randperm(len(data.labels), generator=generator), BATCH):
            optimizer.zero_grad()
            cross_entropy(module(data.images[indices]), data.labels[indices]).backward()
            optimizer.step()
        yield get_state(module)


def accuracy(weights: Weights, data: Data, network: Network = model) -> float:
    module = network(0).eval()
    module.load_state_dict(weights)
    with torch.no_grad():
        return float((module(data.images).argmax(1) == data.labels).double().mean())


def rotated(data: Data, seed: int) -> Data:
    return Data(data.images.rot90(1, (2, 3)), data.labels)


def inverted(data: Data, seed: int) -> Data:
    return Data(1 - data.images, data.labels)


def noisy(data: Data, seed: int, deviation: float = 0.5) -> Data:
    noise = torch.randn(data.images.shape, generator=torch.Generator().manual_seed(seed))
    return Data((data.images + deviation * noise).clamp(0, 1), data.labels)


def half_of_the_classes(data: Data, seed: int) -> Data:
    mask = data.labels < 5
    return Data(data.images[mask], data.labels[mask])


TASKS: Sequence[Callable[[Data, int], Data]] = (rotated, inverted, noisy, half_of_the_classes)
FINE_TUNING: Mapping[str, Any] = {"epochs": 4, "lr": 1e-3}
