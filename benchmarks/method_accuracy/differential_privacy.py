"""Accuracy against the privacy budget ε, for client-level and sample-level differential privacy.

A linear model trains on IID Fashion-MNIST clients, using the real worker operations. Client level: 5,000 clients with
ten images each, 250 expected in each of twenty rounds. Sample level: ten clients with 500 images each, all in each of
ten rounds.
"""

from __future__ import annotations

import multiprocessing
import os
from collections.abc import Mapping
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from math import inf, isinf
from random import Random
from statistics import fmean, stdev
from typing import Any

from torch import nn

from benchmarks.fedlaw.fashion_mnist_task import FOLDER
from ripieno.trainers import Context, Split, Task, make_deterministic, run_kind
from ripieno.trainers.data import Images, fashion_mnist
from ripieno.trainers.training.privacy_accounting import find_noise_multiplier

EPSILONS, DELTA = (inf, 8.0, 2.0), 1e-5
SEEDS = 3


class Linear(Task):
    def __init__(self, images: int) -> None:
        self.images = images

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Flatten(), nn.Linear(784, 10))

    def data(self, split: Split) -> Images:
        found = fashion_mnist(split, FOLDER)
        limit = self.images if split is Split.TRAIN else len(found)
        return Images(found.pixels[:limit], found.labels[:limit], 0.0, 255.0)


@dataclass(frozen=True)
class Population:
    """A federation with a fraction `part` of the clients per round, and `images` per client."""

    clients: int
    part: float
    images: int
    batch_size: int
    rounds: int

    def noise(self, level: str, epsilon: float) -> float:
        """Return the noise multiplier that keeps all rounds within `epsilon`."""
        if isinf(epsilon):
            return 0.0
        if level == "clients":
            return find_noise_multiplier(self.part, self.rounds, epsilon, DELTA)
        steps = self.rounds * self.images // self.batch_size
        return find_noise_multiplier(self.batch_size / self.images, steps, epsilon, DELTA)


POPULATIONS: Mapping[str, Population] = {
    "clients": Population(5_000, 0.05, images=10, batch_size=10, rounds=20),
    "samples": Population(10, 1, images=500, batch_size=50, rounds=10),
}


def accuracy(level: str, epsilon: float, seed: int, rounds: int) -> float:
    """Return the test accuracy in percent after `rounds` rounds."""
    make_deterministic(1)
    population = POPULATIONS[level]
    privacy = {"clip_norm": 1.0, "noise_multiplier": population.noise(level, epsilon)}
    context, rng = Context(Linear(population.clients * population.images), seed), Random(seed)
    weights = run_kind("init", {}, {"model": {}}, context)[0]["weights"]
    work = 0
    for _ in range(rounds):
        inputs, updates = {"weights": weights}, []
        for client in range(population.clients):
            if rng.random() >= population.part:
                continue
            work += 1
            params = {**_make_params(population, client, seed), **({"privacy": privacy} if level == "samples" else {})}
            outputs, metrics = run_kind("local_update", {"weights": weights}, params, context.for_work(work))
            inputs[f"update.{work}"] = outputs["update"]
            updates.append({"id": work, "client": str(client), "samples": metrics["samples"]})
        work += 1
        combine: dict[str, Any] = {"updates": updates, "rule": {"name": "fedavg"}, "population": population.clients}
        combine |= {"model": {}, "proxy": {"split": "validation", "samples": 1}}
        if level == "clients":
            combine["privacy"] = {**privacy, "expected": population.clients * population.part}
        weights = run_kind("combine", inputs, combine, context.for_work(work))[0]["weights"]
    part: dict[str, Any] = {"split": "test", "start": 0, "count": context.samples(Split.TEST), "model": {}}
    return 100 * run_kind("evaluate", {"weights": weights}, part, context)[1]["accuracy"]


def _make_params(population: Population, client: int, seed: int) -> dict[str, Any]:
    partition = {"kind": "iid", "clients": population.clients, "seed": seed}
    return {
        "client": str(client),
        "simulated": {"number": client, "partition": partition},
        "epochs": 1,
        "batch_size": population.batch_size,
        "optimizer": {"name": "sgd", "lr": 0.5},
        "model": {},
    }


def rows(quick: bool) -> list[dict[str, Any]]:
    """Return one row per privacy level and ε. `quick` uses one seed and a tenth of the rounds, with unchanged noise."""
    seeds = 1 if quick else SEEDS
    cells = [(level, epsilon) for level in POPULATIONS for epsilon in EPSILONS]
    found: list[dict[str, Any]] = []
    spawn = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(len(os.sched_getaffinity(0)), mp_context=spawn) as processes:
        rounds = {level: population.rounds // (10 if quick else 1) for level, population in POPULATIONS.items()}
        futures = [
            [processes.submit(accuracy, *cell, seed, rounds[cell[0]]) for seed in range(seeds)] for cell in cells
        ]
        for (level, epsilon), pending in zip(cells, futures, strict=True):
            scores = [future.result() for future in pending]
            spread = {"sd": round(stdev(scores), 1)} if seeds > 1 else {}
            noise = {
                "epsilon": "∞" if isinf(epsilon) else epsilon,
                "noise_multiplier": POPULATIONS[level].noise(level, epsilon),
            }
            found.append({"privacy of": level, **noise, "accuracy %": round(fmean(scores), 1), **spread})
    return found
