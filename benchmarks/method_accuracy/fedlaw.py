"""FedLAW, its two components, FedAvg and server fine-tuning, on twenty Fashion-MNIST clients."""

from __future__ import annotations

import multiprocessing
import os
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import cached_property
from itertools import product
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

from torch import nn

from benchmarks.harness import Target
from benchmarks.method_accuracy.reference_values import make_agreement_target
from ripieno.trainers import Context, Split, Task, Tensors, make_deterministic, run_kind
from ripieno.trainers.data import Images, digits, fashion_mnist

FOLDER = Path("/usr/share/datasets/fashion-mnist")
CLIENTS, SAMPLES, ROUNDS, QUICK_ROUNDS, LAST = 20, 10_000, 40, 15, 5
SEEDS, QUICK_SEEDS = 3, 1
OPTIMIZER: Mapping[str, Any] = {"name": "sgd", "momentum": 0.9, "weight_decay": 5e-4}
LR, DECAY = 0.05, 0.99

FEDLAW: Mapping[str, Any] = {"name": "fedlaw", "lr": 0.005, "epochs": 20, "batch_size": 128, "guard": False}
METHODS: Mapping[str, Mapping[str, Any]] = {
    "FedAvg": {"name": "fedavg"},
    "FedAvg + fine-tuning": {"name": "fine_tuning"},
    "FedLAW (γ, λ)": FEDLAW,
    "FedLAW, λ only": {**FEDLAW, "learn": "lambda"},
    "FedLAW, γ only": {**FEDLAW, "learn": "gamma"},
}
REFERENCE: Mapping[tuple[str, float], tuple[float, float]] = {
    ("FedAvg", 0.1): (77.1, 4.1),
    ("FedAvg", 1.0): (80.7, 0.5),
    ("FedAvg + fine-tuning", 0.1): (81.4, 0.8),
    ("FedAvg + fine-tuning", 1.0): (81.9, 0.2),
    ("FedLAW (γ, λ)", 0.1): (81.3, 2.6),
    ("FedLAW (γ, λ)", 1.0): (83.6, 0.3),
    ("FedLAW, λ only", 0.1): (79.0, 2.2),
    ("FedLAW, λ only", 1.0): (80.7, 0.4),
    ("FedLAW, γ only", 0.1): (78.6, 5.8),
    ("FedLAW, γ only", 1.0): (83.4, 0.4),
}
"""Reference accuracies in percent from a separate prototype: mean and deviation of three seeds, rounds 36 to 40."""


class MLP(Task):
    """A 784-200-200-10 MLP on 10,000 images in [0, 1]. Falls back to digits if Fashion-MNIST is not installed."""

    def model(self) -> nn.Module:
        inputs = 784 if FOLDER.is_dir() else 64
        return nn.Sequential(
            nn.Flatten(), nn.Linear(inputs, 200), nn.ReLU(), nn.Linear(200, 200), nn.ReLU(), nn.Linear(200, 10)
        )

    def data(self, split: Split) -> Images:
        images = fashion_mnist(split, FOLDER) if FOLDER.is_dir() else digits(split)
        limit = SAMPLES if split is Split.TRAIN else len(images)
        return Images(images.pixels[:limit], images.labels[:limit], 0.0, 255.0 if FOLDER.is_dir() else 16.0)


@dataclass(frozen=True)
class Setting:
    """One federation."""

    method: str
    alpha: float
    seed: int
    rounds: int

    def accuracy(self) -> float:
        """Return the test accuracy in percent, averaged over the last rounds, using the real worker operations."""
        make_deterministic(1)
        weights = self._run(0, "init", {}, {})[0]["weights"]
        scores = []
        for number in range(self.rounds):
            weights = self._round(number, weights)
            if number >= self.rounds - LAST:
                part = {"split": "test", "start": 0, "count": self._context.samples(Split.TEST)}
                scores.append(self._run(0, "evaluate", {"weights": weights}, part)[1]["accuracy"])
        return 100 * fmean(scores)

    def _round(self, number: int, weights: Tensors) -> Tensors:
        partition = {"kind": "dirichlet", "clients": CLIENTS, "seed": self.seed, "alpha": self.alpha, "minimum": 10}
        optimizer = {**OPTIMIZER, "lr": LR * DECAY**number}
        first = 1 + number * (CLIENTS + 1)
        inputs, updates = {"weights": weights}, []
        for client in range(CLIENTS):
            params = {
                "client": str(client),
                "simulated": {"number": client, "partition": partition},
                "epochs": 1,
                "batch_size": 64,
                "optimizer": optimizer,
            }
            outputs, metrics = self._run(first + client, "local_update", {"weights": weights}, params)
            inputs[f"update.{first + client}"] = outputs["update"]
            updates.append({"id": first + client, "client": str(client), "samples": metrics["samples"]})
        params = {
            "updates": updates,
            "rule": METHODS[self.method],
            "population": CLIENTS,
            "proxy": {"split": "validation", "samples": 200},
        }
        return self._run(first + CLIENTS, "combine", inputs, params)[0]["weights"]

    def _run(
        self, work: int, kind: str, inputs: Mapping[str, Tensors], params: Mapping[str, Any]
    ) -> tuple[Mapping[str, Tensors], Mapping[str, float]]:
        return run_kind(kind, inputs, {"model": {}, **params}, self._context.for_work(work))

    @cached_property
    def _context(self) -> Context:
        return Context(MLP(), self.seed)


def rows(quick: bool) -> tuple[list[dict[str, Any]], list[Target]]:
    """Return one row per method and α, with the reference values, which used other data splits and seeds.

    `quick` uses one seed and fewer rounds, so only the ranking of the methods is comparable.
    """
    seeds, rounds = (QUICK_SEEDS, QUICK_ROUNDS) if quick else (SEEDS, ROUNDS)
    cells = list(product(METHODS, (0.1, 1.0)))
    settings = [Setting(method, alpha, seed, rounds) for method, alpha in cells for seed in range(seeds)]
    spawn = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(len(os.sched_getaffinity(0)), mp_context=spawn) as processes:
        scores = list(processes.map(Setting.accuracy, settings))
    found = {cell: scores[at * seeds : (at + 1) * seeds] for at, cell in enumerate(cells)}
    targets = _gains({cell: fmean(values) for cell, values in found.items()})
    return [_row(cell, rounds, values) for cell, values in found.items()], targets if quick else [
        *targets,
        *(
            make_agreement_target(f"{cell[0]}, α = {cell[1]:g}", values, *REFERENCE[cell], "research")
            for cell, values in found.items()
        ),
    ]


def _row(cell: tuple[str, float], rounds: int, scores: Sequence[float]) -> dict[str, Any]:
    method, alpha = cell
    mean, deviation = REFERENCE[cell]
    spread = {"sd": round(stdev(scores), 1)} if len(scores) > 1 else {}
    accuracy = {"accuracy %": round(fmean(scores), 1), **spread}
    return {"method": method, "α": alpha, "rounds": rounds, **accuracy, "reference %": mean, "reference sd": deviation}


def _gains(mean: Mapping[tuple[str, float], float]) -> list[Target]:
    """Return targets for the differences between methods: the reference's, less one or two standard errors."""
    law, plain, tuned = "FedLAW (γ, λ)", "FedAvg", "FedAvg + fine-tuning"
    return [
        Target("FedLAW over FedAvg, α = 1, points", mean[law, 1.0] - mean[plain, 1.0], 2.0, "higher"),
        Target("FedLAW over FedAvg, α = 0.1, points", mean[law, 0.1] - mean[plain, 0.1], 1.0, "higher"),
        Target("FedLAW over fine-tuning, α = 1, points", mean[law, 1.0] - mean[tuned, 1.0], 1.0, "higher"),
        Target("γ alone over FedAvg, α = 1, points", mean["FedLAW, γ only", 1.0] - mean[plain, 1.0], 2.0, "higher"),
    ]
