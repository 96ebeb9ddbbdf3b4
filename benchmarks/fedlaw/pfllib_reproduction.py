"""Reproduction of PFLlib's published FedAvg result on Fashion-MNIST with our worker operations.

All 70,000 images are split among twenty clients by Dir(0.1), with a quarter held out for testing. A four-layer CNN
trains one SGD epoch per round with batch size 10 and lr 0.005, and the best round counts. PFLlib's 2,000 rounds take
most of a day on one core, so each call runs for up to an hour and the next call resumes. PFLlib holds out a quarter of
each class; we hold out a quarter of all images.

Source: Zhang et al. 2023, arXiv:2312.04992, and its table of results: 85.85 ± 0.19.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import accumulate
from time import monotonic
from typing import Any

import torch
from torch import nn

from benchmarks import baseline_environments
from benchmarks.harness import Target
from benchmarks.method_accuracy.fedlaw import CLIENTS, FOLDER
from ripieno.orchestrator.journal.code_version import COMPUTE_SOURCES, hash_sources
from ripieno.orchestrator.storage.safe_file_writes import write_durably
from ripieno.testing.federated_rounds import Federation
from ripieno.trainers import Split, Task, decode, encode, make_deterministic
from ripieno.trainers.data import fashion_mnist
from ripieno.trainers.data.image_dataset import Images

PART = "pfllib"
ACCURACY, WITHIN = 85.85, 2.0
ROUNDS, TESTED_EVERY, SECONDS = 2000, 5, 3300
IMAGES, QUICK_IMAGES, TESTED = 70_000, 1_000, 0.25


class Cnn(Task):
    """PFLlib's CNN on `images` images with pixels in [-1, 1]."""

    def __init__(self, images: int) -> None:
        self.images = images

    def model(self) -> nn.Module:
        """Build the CNN. Pooling before the ReLU and channels-last give the same function 20 % faster."""
        model: nn.Module = nn.Sequential(  # type: ignore[call-overload]
            *(nn.Conv2d(1, 32, 5), nn.MaxPool2d(2), nn.ReLU()),
            *(nn.Conv2d(32, 64, 5), nn.MaxPool2d(2), nn.ReLU()),
            *(nn.Flatten(), nn.Linear(1024, 512), nn.ReLU(), nn.Linear(512, 10)),
        ).to(memory_format=torch.channels_last)
        return model

    def data(self, split: Split) -> Images:
        parts = [fashion_mnist(part, FOLDER) for part in Split]
        pixels, labels = torch.cat([part.pixels for part in parts]), torch.cat([part.labels for part in parts])
        order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))[: self.images]
        test_size = int(TESTED * self.images)
        indices = order[test_size:] if split is Split.TRAIN else order[:test_size]
        return Images(pixels[indices], labels[indices], 127.5, 127.5)


def compare(quick: bool) -> tuple[list[dict[str, Any]], Target]:
    """Return the best accuracy so far at each evaluation, and its distance from the published value."""
    make_deterministic(1)
    best = list(
        accumulate(
            [_train_to_evaluation(_federation(QUICK_IMAGES))] if quick else _resume_training(_federation(IMAGES)), max
        )
    )
    rows = [
        {"PFLlib's setting, rounds": TESTED_EVERY * number, "accuracy %": round(accuracy, 1), "published %": ACCURACY}
        for number, accuracy in enumerate(best, start=1)
    ]
    name = f"points from PFLlib's fedavg after {TESTED_EVERY * len(best)} of its {ROUNDS:,} rounds"
    return rows, Target(name, abs(max(best, default=0.0) - ACCURACY), WITHIN, "lower")


def _resume_training(federation: Federation) -> list[float]:
    """Train on, and return the accuracies of this call and of earlier calls with the same code."""
    source_hash = hash_sources((*COMPUTE_SOURCES, "benchmarks/fedlaw/pfllib_reproduction.py"))
    file = baseline_environments.FOLDER / f"{PART}-{source_hash}"
    file.parent.mkdir(exist_ok=True)
    accuracies: list[float] = []
    if file.exists():
        checkpoint = decode(bytearray(file.read_bytes()))
        accuracies, federation.work_id = checkpoint.pop("accuracies").tolist(), int(checkpoint.pop("work_id"))
        federation.weights = checkpoint
    end = monotonic() + SECONDS
    with suppress(KeyboardInterrupt):
        while TESTED_EVERY * len(accuracies) < ROUNDS and monotonic() < end:
            accuracies.append(_train_to_evaluation(federation))
            state = {"accuracies": accuracies, "work_id": federation.work_id}
            state_tensors = {name: torch.tensor(value, dtype=torch.float64) for name, value in state.items()}
            write_durably(file, encode({**federation.weights, **state_tensors}))
    return accuracies


def _federation(images: int) -> Federation:
    return Federation(
        {"name": "fedavg"},
        clients=CLIENTS,
        alpha=0.1,
        batch_size=10,
        optimizer={"name": "sgd", "lr": 0.005},
        task=Cnn(images),
        model={},
        seed=0,
        partition_seed=0,
    )


def _train_to_evaluation(federation: Federation) -> float:
    """Train up to the next evaluation and return its accuracy in percent."""
    for _ in range(TESTED_EVERY):
        federation.round(range(CLIENTS))
    return 100 * federation.accuracy()
