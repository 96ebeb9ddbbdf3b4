"""Merges with default options against one model that gets the data and the steps of all their sources."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any

import torch

from benchmarks.harness import describe_range
from benchmarks.merge_quality.fine_tuned_models import FineTunes, fine_tune_all
from benchmarks.merge_quality.image_tasks import FINE_TUNING, Data, Weights, accuracy, model, train, train_epochs
from ripieno.orchestrator.merge.strategy.greedy_soup import GreedySoup

PART = "training"
SOURCES = 4
TASK = 0
"""The index of the task that all sources of a soup learn."""


def compare(seeds: Sequence[int]) -> list[dict[str, Any]]:
    """Return a row for each case and method, with its test accuracy over the seeds."""
    scores: dict[tuple[str, str], list[float]] = {}
    for seed in seeds:
        models = fine_tune_all(model, seed)
        for method, weights in _build_for_one_task(models):
            scores.setdefault(("one task", method), []).append(100 * accuracy(weights, models.test[TASK]))
        for method, weights in _build_for_all_tasks(models):
            mean = fmean(accuracy(weights, test) for test in models.test)
            scores.setdefault(("four tasks", method), []).append(100 * mean)
    return [
        {"case": case, "method": method, **describe_range("accuracy %", values)}
        for (case, method), values in scores.items()
    ]


def _build_for_one_task(models: FineTunes) -> Iterator[tuple[str, Weights]]:
    """The sources differ in their data order. Every method makes its choices on the same validation data."""

    def validate(weights: Weights) -> float:
        return accuracy(weights, models.validation[TASK])

    data = models.training[TASK]
    seeds = [100 * models.seed + number for number in range(SOURCES)]
    sources = [train(models.base, data, **FINE_TUNING, seed=seed, frozen_head=True) for seed in seeds]
    copies = replace(models, tuned=sources, training=[data] * SOURCES)
    soup = GreedySoup.begin(dict(enumerate(map(validate, sources))))
    best = kept = sources[soup.members[0]]
    while members := soup.next:
        candidate = copies.merged(members, "uniform", {})
        if soup.record_score(validate(candidate)):
            kept = candidate
    yield "greedy_soup", kept
    yield "best source", best
    longer = {**FINE_TUNING, "epochs": SOURCES * FINE_TUNING["epochs"]}
    for method, decays in (("one training", False), ("one training, decaying rate", True)):
        checkpoints = list(train_epochs(models.base, data, **longer, seed=seeds[0], frozen_head=True, decays=decays))
        yield method, max(checkpoints[FINE_TUNING["epochs"] - 1 :: FINE_TUNING["epochs"]], key=validate)


def _build_for_all_tasks(models: FineTunes) -> Iterator[tuple[str, Weights]]:
    yield "regmean_plusplus", models.merged(range(len(models.tuned)), "regmean_plusplus", {})
    images = torch.cat([data.images for data in models.training])
    labels = torch.cat([data.labels for data in models.training])
    yield "one training", train(models.base, Data(images, labels), **FINE_TUNING, seed=models.seed, frozen_head=True)
