"""A base model, its fine-tunes for several tasks, and merges of them by Ripieno's operations."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from benchmarks.merge_quality.image_tasks import (
    BASE_EPOCHS,
    BASE_SAMPLES,
    FINE_TUNING,
    FOLDER,
    TASKS,
    VALIDATION,
    Data,
    Network,
    Weights,
    get_state,
    load,
    train,
)
from ripieno.trainers import Context, Split, Task, run_kind
from ripieno.trainers.merging.method_registry import RECIPES
from ripieno.trainers.weights.flat_parameter_layout import Layout

LOOKED_AT = 2_000
"""Training images per task that a merge may use, for layer inputs, Fisher information and BatchNorm statistics."""


def build_cnn(seed: int) -> nn.Sequential:
    """Build two convolutions with BatchNorm, followed by two linear layers."""
    torch.manual_seed(seed)
    side = 28 if FOLDER.is_dir() else 8
    return nn.Sequential(
        nn.Conv2d(1, 16, 5, stride=2, padding=2),
        nn.BatchNorm2d(16),
        nn.ReLU(),
        nn.Conv2d(16, 32, 3, stride=2, padding=1),
        nn.BatchNorm2d(32),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(32 * (side // 4) ** 2, 64),
        nn.ReLU(),
        nn.Linear(64, 10),
    )


@dataclass(frozen=True, slots=True)
class FineTunes:
    """The fine-tuned weights and the training, validation and test data of each task."""

    network: Network
    seed: int
    base: Weights
    tuned: Sequence[Weights]
    training: Sequence[Data]
    validation: Sequence[Data]
    test: Sequence[Data]

    def merged(self, tasks: Sequence[int], recipe: str, options: Mapping[str, Any]) -> Weights:
        """Merge these tasks' models with the worker operation that a run would use."""
        context = Context(make_task(self.network, [self.training[number] for number in tasks]), self.seed)
        layout = Layout.from_module(self.network(0))
        models = {"base": self.base, **{f"source.{index}": self.tuned[task] for index, task in enumerate(tasks)}}
        inputs = {name: layout.flatten_state(weights) for name, weights in models.items()}
        params: dict[str, Any] = {"method": recipe, "options": dict(options), "sources": len(tasks), "model": {}}
        outputs, _ = run_kind(recipe if RECIPES[recipe].learns else "merge", inputs, params, context.for_work(1))
        return layout.to_state_dict(outputs["weights"])


def fine_tune_all(network: Network, seed: int) -> FineTunes:
    data, test = load(Split.TRAIN).first(BASE_SAMPLES), load(Split.TEST)
    validation = load(Split.VALIDATION).first(VALIDATION)
    base = train(get_state(network(seed)), data, epochs=BASE_EPOCHS, lr=1e-3, seed=seed, network=network)
    training = [task(data, 100 * seed + number) for number, task in enumerate(TASKS)]
    tuned = [
        train(base, dataset, **FINE_TUNING, seed=seed + 10 + number, frozen_head=True, network=network)
        for number, dataset in enumerate(training)
    ]
    tests = [task(test, 1000 + number) for number, task in enumerate(TASKS)]
    validations = [task(validation, 2000 + number) for number, task in enumerate(TASKS)]
    return FineTunes(network, seed, base, tuned, training, validations, tests)


def train_unrelated(network: Network, seed: int) -> FineTunes:
    """Train two models of one task from different initializations."""
    data, validation, test = load(Split.TRAIN).first(BASE_SAMPLES), load(Split.VALIDATION), load(Split.TEST)
    starts = [get_state(network(100 * seed + number)) for number in range(2)]
    models = [
        train(start, data, epochs=BASE_EPOCHS, lr=1e-3, seed=seed + number, network=network)
        for number, start in enumerate(starts)
    ]
    return FineTunes(network, seed, starts[0], models, [data] * 2, [validation.first(VALIDATION)] * 2, [test] * 2)


class MultiTaskImages(Dataset[tuple[Tensor, Tensor]]):
    """Images of several tasks. `clients` gives each image's task."""

    def __init__(self, parts: Sequence[Data]) -> None:
        self._images = torch.cat([part.images for part in parts])
        self._labels = torch.cat([part.labels for part in parts])
        self.clients = torch.arange(len(parts)).repeat_interleave(torch.tensor([len(part.labels) for part in parts]))

    def __len__(self) -> int:
        return len(self._labels)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        return self._images[index], self._labels[index]

    def batch_of(self, indices: Tensor) -> tuple[Tensor, Tensor]:
        return self._images[indices], self._labels[indices]


def make_task(network: Network, parts: Sequence[Data]) -> Task:
    """Combine the training data of several tasks into one Task."""
    images = MultiTaskImages([part.first(LOOKED_AT) for part in parts])
    return Task.from_functions(model=lambda: network(0), data=lambda split: images)()
