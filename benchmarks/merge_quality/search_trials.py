"""Merges of a search's twelve fine-tunes, against its best trial and one fine-tune with all their steps.

The search and the merges are Ripieno's runs, in this process. The long fine-tune is a plain loop.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from copy import deepcopy
from math import ceil
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import torch
from torch import nn

import ripieno
from benchmarks.merge_quality.text_task import LastLayer, encode_split
from ripieno import Split

PART = "trials"
SEEDS = (100, 101, 102)
"""No choice was made on these seeds."""

TRIALS, EPOCHS, BATCH_SIZE = 12, 4, 32
SEARCH = {
    "workers": 1,
    "method": "random",
    "trials": TRIALS,
    "keep": TRIALS,
    "confirm": None,
    "epochs": EPOCHS,
    "batch_size": BATCH_SIZE,
    "optimizer": {"name": "adamw", "lr": 1e-3},
    "learning_rate_schedule": {"name": "CosineAnnealingLR", "T_max": "100%"},
    "space": {"optimizer.lr": {"log": [3e-4, 3e-3]}, "optimizer.weight_decay": {"log": [1e-3, 0.3]}},
}
MERGES: Mapping[str, Any] = {
    "greedy_soup": "greedy_soup",
    "ensemble": {"ensemble": {"weights": "auto"}},
    "distill": "distill",
}


class Result(NamedTuple):
    """A method's model, and the number of fine-tunes that each of its predictions runs."""

    method: str
    accuracy: float
    passes: int


def compare(quick: bool) -> list[dict[str, Any]]:
    """Return a row for each method, with its test accuracy over the seeds. `quick` takes one seed and one epoch."""
    by_method: dict[str, list[Result]] = {}
    for seed in SEEDS[:1] if quick else SEEDS:
        with TemporaryDirectory() as folder:
            for result in _run_methods(seed, Path(folder), 1 if quick else EPOCHS):
                print(f"seed {seed}: {result}", file=sys.stderr, flush=True)
                by_method.setdefault(result.method, []).append(result)
    return [
        {
            "case": PART,
            "method": method,
            "accuracy %": round(fmean(result.accuracy for result in results), 2),
            "by seed": [round(result.accuracy, 2) for result in results],
            "forward passes": round(fmean(result.passes for result in results), 1),
        }
        for method, results in by_method.items()
    ]


def _run_methods(seed: int, state: Path, epochs: int) -> Iterator[Result]:
    task = "benchmarks.merge_quality.text_task:Packages"
    common = {"task": task, "state": str(state), "seed": seed, "tracking": {"enabled": False}}
    search = ripieno.run({**common, "search": {**SEARCH, "epochs": epochs}}, debug=True)
    yield _score("best trial", ripieno.load(search.run, state=state))
    for name, method in MERGES.items():
        merge = {"workers": 1, "sources": [f"search:{search.run}/top:{TRIALS}"], "method": method}
        yield _score(name, ripieno.load(ripieno.run({**common, "merge": merge}, debug=True).run, state=state))
    config = ripieno.SearchResult.load(search.run, state=state).best_config
    yield _score("one long fine-tune", _fine_tune_long(config, seed, epochs))


def _fine_tune_long(config: Mapping[str, Any], seed: int, trial_epochs: int) -> nn.Module:
    """Train with the best trial's settings and all trials' steps, and keep the best epoch on validation data."""
    torch.manual_seed(seed)
    model, (inputs, labels) = LastLayer(), encode_split(Split.TRAIN).tensors
    options = {"lr": config["optimizer.lr"], "weight_decay": config["optimizer.weight_decay"]}
    optimizer = torch.optim.AdamW(model.parameters(), fused=True, **options)
    epochs = TRIALS * trial_epochs
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, epochs * ceil(len(labels) / BATCH_SIZE))
    kept, best = model, -1.0
    for _ in range(epochs):
        model.train()
        for rows in torch.randperm(len(labels)).split(BATCH_SIZE):
            optimizer.zero_grad()
            torch.autograd.backward(nn.functional.cross_entropy(model(inputs[rows]), labels[rows]))
            optimizer.step()
            schedule.step()
        if (accuracy := _compute_accuracy(model, Split.VALIDATION)) > best:
            kept, best = deepcopy(model), accuracy
    return kept


def _score(method: str, model: nn.Module) -> Result:
    passes = sum(isinstance(module, LastLayer) for module in model.modules())
    return Result(method, _compute_accuracy(model, Split.TEST), passes)


@torch.no_grad()
def _compute_accuracy(model: nn.Module, split: Split) -> float:
    inputs, labels = encode_split(split).tensors
    return 100 * float((model.eval()(inputs).argmax(dim=1) == labels).double().mean())
