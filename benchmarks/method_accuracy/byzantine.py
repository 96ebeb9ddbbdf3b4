"""Accuracy with one Byzantine client in five, with a row per rule and a column per attack."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from statistics import fmean
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from ripieno.testing.example_tasks import Digits
from ripieno.trainers import Context, Split, Tensors, make_deterministic, run_kind
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

CLIENTS, HOSTILE, ROUNDS, SEEDS = 20, 4, 15, 3
CLIP_NORM = 1.0  # about the norm of an honest update

RULES: Mapping[str, Mapping[str, Any]] = {
    "fedavg": {"name": "fedavg"},
    "median": {"name": "median"},
    "trimmed_mean": {"name": "trimmed_mean", "part": HOSTILE / CLIENTS},
    "geometric_median": {"name": "geometric_median"},
    "krum": {"name": "krum", "byzantine": HOSTILE, "keep": CLIENTS - HOSTILE},
    "fedavg, clipped": {"name": "fedavg"},
}

ATTACKS: Mapping[str, Callable[[Tensor, Tensor], Tensor]] = {
    "none": lambda before, after: after,
    "sign flipped": lambda before, after: before - (after - before),
    "x 100": lambda before, after: before + 100 * (after - before),
    "NaN": lambda before, after: torch.full_like(after, torch.nan),
    "labels flipped": lambda before, after: after,
}
"""The update that an attacker sends, given the received and the trained weights."""


class Flipped(Digits):
    """The digits with each label y replaced by 9 - y."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        inputs, targets = batch
        return cross_entropy(model(inputs), 9 - targets)


def accuracy(rule: str, attack: str, seed: int, rounds: int = ROUNDS) -> float:
    """Return the test accuracy in percent after `rounds` rounds with all clients."""
    honest, byzantine = Context(Digits(), seed), Context(Flipped() if attack == "labels flipped" else Digits(), seed)
    weights = run_kind("init", {}, {"model": {}}, honest)[0]["weights"]
    for first in range(1, rounds * (CLIENTS + 1), CLIENTS + 1):
        inputs: dict[str, Tensors] = {"weights": weights}
        updates = []
        for client in range(CLIENTS):
            work, context = first + client, byzantine if client < HOSTILE else honest
            outputs, metrics = run_kind(
                "local_update", {"weights": weights}, _make_params(client, seed), context.for_work(work)
            )
            update = outputs["update"]
            if client < HOSTILE:
                update = {**update, PARAMETERS: ATTACKS[attack](weights[PARAMETERS], update[PARAMETERS])}
            inputs[f"update.{work}"] = update
            updates.append({"id": work, "client": str(client), "samples": metrics["samples"]})
        params: dict[str, Any] = {"updates": updates, "rule": RULES[rule], "population": CLIENTS, "model": {}}
        params |= {"proxy": {"split": "validation", "samples": 1}}
        if rule.endswith("clipped"):
            params["privacy"] = {"clip_norm": CLIP_NORM, "noise_multiplier": 0.0, "expected": float(CLIENTS)}
        weights = run_kind("combine", inputs, params, honest.for_work(first + CLIENTS))[0]["weights"]
    part: dict[str, Any] = {"split": "test", "start": 0, "count": honest.samples(Split.TEST), "model": {}}
    return 100 * run_kind("evaluate", {"weights": weights}, part, honest)[1]["accuracy"]


def _make_params(client: int, seed: int) -> dict[str, Any]:
    partition = {"kind": "dirichlet", "clients": CLIENTS, "seed": seed, "alpha": 1.0, "minimum": 10}
    return {
        "client": str(client),
        "simulated": {"number": client, "partition": partition},
        "epochs": 2,
        "batch_size": 20,
        "optimizer": {"name": "sgd", "lr": 0.05, "momentum": 0.9},
        "model": {},
    }


def rows(quick: bool) -> list[dict[str, Any]]:
    """Return accuracies in percent, averaged over seeds. `quick` uses one seed."""
    make_deterministic(1)
    seeds = range(1 if quick else SEEDS)
    return [
        {
            "rule": rule,
            **{attack: round(fmean(accuracy(rule, attack, seed) for seed in seeds), 1) for attack in ATTACKS},
        }
        for rule in RULES
    ]
