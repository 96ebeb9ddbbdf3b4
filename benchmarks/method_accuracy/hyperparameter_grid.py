"""A grid of thirty configurations of a small MLP on digits, with their true accuracies.

With pixels in [-0.5, 0.5], the top three lead the fourth by 0.2 points. With mean-centered pixels, the third and fourth
differ by only 0.03 points, which no search can resolve.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from functools import cached_property
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Any, TypeAlias

import torch
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split
from torch import nn
from torch.utils.data import TensorDataset

from ripieno.orchestrator.engine.spaces.search_space import Choice, Config, Parameter, Space
from ripieno.orchestrator.engine.spaces.trial_settings import TrialSettings
from ripieno.trainers import Context, Split, Task, run_kind

Cell: TypeAlias = tuple[int, str, float]
"""Width, activation, learning rate."""

WIDTHS, ACTIVATIONS, RATES = (4, 16, 64), ("relu", "tanh"), (1e-3, 1e-2, 0.1, 1.0, 10.0)
SAMPLES = {Split.TRAIN: 900, Split.VALIDATION: 450, Split.TEST: 447}
BATCH, STEPS = 64, 1000
STEPS_AN_EPOCH = -(-SAMPLES[Split.TRAIN] // BATCH)
EPOCHS = STEPS / STEPS_AN_EPOCH
SEEDS = 10  # runs behind each true accuracy
EVALUATED = 3 * BATCH  # samples whose evaluation costs one training step
FILE = Path(__file__).parent.parent / "results" / "hyperparameter_grid_accuracies.json"

TRAINING = TrialSettings({"name": "sgd", "lr": 0.1}, BATCH)
SPACE = Space(
    (
        Parameter("model.width", Choice.of(*WIDTHS)),
        Parameter("model.activation", Choice.of(*ACTIVATIONS)),
        Parameter("optimizer.lr", Choice.of(*RATES)),
    )
)


class DigitCells(Task):
    """Digits with 64 pixels in [-0.5, 0.5], in stratified splits."""

    def model(self, width: int, activation: str) -> nn.Module:
        act = {"relu": nn.ReLU, "tanh": nn.Tanh}[activation]
        return nn.Sequential(nn.Linear(64, width), act(), nn.Linear(width, 10))

    def data(self, split: Split) -> TensorDataset:
        return self._parts[split]

    @cached_property
    def _parts(self) -> Mapping[Split, TensorDataset]:
        digits = load_digits()
        pixels = torch.from_numpy(digits.data / 16 - 0.5).float()
        labels = torch.from_numpy(digits.target)
        rest, parts = list(range(len(labels))), {}
        for split in (Split.TEST, Split.VALIDATION):
            rest, part = train_test_split(rest, test_size=SAMPLES[split], random_state=0, stratify=labels[rest])
            parts[split] = TensorDataset(pixels[part], labels[part])
        return {**parts, Split.TRAIN: TensorDataset(pixels[rest], labels[rest])}


def config_to_cell(config: Config) -> Cell:
    return int(str(config["model.width"])), str(config["model.activation"]), float(str(config["optimizer.lr"]))


def cell_to_config(cell: Cell) -> Config:
    width, activation, rate = cell
    return {"model.width": width, "model.activation": activation, "optimizer.lr": rate}


def cells() -> list[Cell]:
    return list(product(WIDTHS, ACTIVATIONS, RATES))


def grid_cost() -> float:
    """Return the steps needed to train every configuration once."""
    return len(cells()) * (STEPS + SAMPLES[Split.VALIDATION] / EVALUATED)


def load_accuracies() -> dict[Cell, float]:
    """Return each configuration's mean validation accuracy over ten runs, cached in FILE. Cost: 2 minutes uncached."""
    settings = {"steps": STEPS, "seeds": SEEDS, "batch": BATCH, "torch": torch.__version__.partition("+")[0]}
    if FILE.exists():
        found = json.loads(FILE.read_text(encoding="utf-8"))
        if found["settings"] == settings:
            return {(width, activation, rate): accuracy for width, activation, rate, accuracy in found["cells"]}
    context = Context(DigitCells(), seed=1_000)
    measured = {cell: fmean(_accuracy(cell, number, context) for number in range(SEEDS)) for cell in cells()}
    lines = ",\n    ".join(json.dumps([*cell, accuracy]) for cell, accuracy in measured.items())
    FILE.write_text(
        f'{{\n  "settings": {json.dumps(settings)},\n  "cells": [\n    {lines}\n  ]\n}}\n', encoding="utf-8"
    )
    return measured


def _accuracy(cell: Cell, number: int, context: Context) -> float:
    return trained_accuracy(TRAINING, cell_to_config(cell), number, EPOCHS, context)


def trained_accuracy(training: TrialSettings, config: Config, number: int, epochs: float, context: Context) -> float:
    """Return the validation accuracy of a full training with seed `number`."""
    params: dict[str, Any] = {
        **training.build_params(config),
        "number": number,
        "first": 1 + number,
        "start": 0.0,
        "end": epochs,
        "validation": 0,
    }
    _, metrics = run_kind("trial", {}, params, context)
    return metrics.get("validation_accuracy", 0.0)
