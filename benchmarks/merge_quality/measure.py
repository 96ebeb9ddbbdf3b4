"""Fine-tunes of one network for different tasks, merged by every multi-task method.

The tasks are Fashion-MNIST rotated, inverted, with noise, and restricted to half of its classes. The merges are all
four MLPs, each pair of MLPs, all four CNNs with BatchNorm, and two independently trained models of one task for each
network. alpha is chosen on validation data, and accuracy is measured on test data.

`--part training` instead compares merges with the training of one model, and `--part trials` merges the trials of a
search that fine-tunes MiniLM.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import combinations
from statistics import fmean, stdev
from typing import Any

from benchmarks.harness import Report
from benchmarks.merge_quality import one_training, search_trials
from benchmarks.merge_quality.fine_tuned_models import FineTunes, build_cnn, fine_tune_all, train_unrelated
from benchmarks.merge_quality.image_tasks import FINE_TUNING, TASKS, Data, Network, Weights, accuracy, model
from ripieno.trainers import make_deterministic

SEEDS, QUICK_SEEDS = 3, 1
FIRST_SEED = 1
"""Seed 0 is skipped, because the regularization of `wudi` was tuned on it."""
SMALL, LARGE = (0.2, 0.3, 0.4, 0.5, 0.7, 1.0), (0.5, 1.0, 1.5, 2.0, 3.0, 4.0)
METHODS: Mapping[str, tuple[Mapping[str, Any], Sequence[float]]] = {
    "wise_ft": ({}, (1.0,)),
    "task_arithmetic": ({}, SMALL),
    "ties": ({"density": 0.5}, SMALL),
    "dare_ties": ({}, SMALL),
    "breadcrumbs": ({}, SMALL),
    "iso_c": ({}, LARGE),
    "iso_cts": ({}, LARGE),
    "tsv_m": ({}, LARGE),
    "wudi": ({}, SMALL),
    "fisher": ({"data": "own"}, ()),
    "regmean": ({"data": "own"}, ()),
    "regmean_plusplus": ({}, ()),
}
"""Each method's options, and the alphas to try. wise_ft with alpha 1 is the mean."""

APART: Mapping[str, tuple[Mapping[str, Any], Sequence[float]]] = {"uniform": ({}, ()), "git_re_basin": ({}, ())}


def measure(*, quick: bool, part: str = "") -> Report:
    """Measure the mean accuracy over tasks, absolute and relative to each task's own fine-tune."""
    if part not in ("", one_training.PART, search_trials.PART):
        raise ValueError(f"--part must be {one_training.PART} or {search_trials.PART}, but is {part!r}")
    make_deterministic(1)
    if part == search_trials.PART:
        return Report("merge_quality", {"quick": quick, "part": part}, search_trials.compare(quick))
    seeds = range(FIRST_SEED, FIRST_SEED + (QUICK_SEEDS if quick else SEEDS))
    report = Report("merge_quality", {"quick": quick, "seeds": len(seeds), "fine-tuned": dict(FINE_TUNING)})
    if part:
        report.rows += one_training.compare(seeds)
        return report
    runs = [list(_merges(seed)) for seed in seeds]
    for number, first in enumerate(runs[0]):
        shares = [run[number]["share"] for run in runs]
        report.rows.append(
            {
                "tasks": first["tasks"],
                "method": first["method"],
                "accuracy": fmean(run[number]["accuracy"] for run in runs),
                "normalized accuracy": fmean(shares),
                "deviation": stdev(shares) if len(shares) > 1 else 0.0,
                "alpha": ", ".join(f"{run[number]['alpha']:g}" for run in runs),
            }
        )
    return report


def _merges(seed: int) -> Iterator[Mapping[str, Any]]:
    """Yield one row per method and set of tasks. The six pairs are averaged."""
    all_tasks = tuple(range(len(TASKS)))
    mlps, convolutions = fine_tune_all(model, seed), fine_tune_all(build_cnn, seed)
    yield from _merge_sets(mlps, "four", [all_tasks], METHODS)
    yield from _merge_sets(mlps, "two", list(combinations(all_tasks, 2)), METHODS)
    yield from _merge_sets(convolutions, "four, convolutions", [all_tasks], METHODS)
    yield from _merge_sets(train_unrelated(model, seed), "trained apart", [(0, 1)], APART)
    yield from _merge_sets(train_unrelated(build_cnn, seed), "trained apart, convolutions", [(0, 1)], APART)


def _merge_sets(
    fine_tune_all: FineTunes, name: str, sets: Sequence[Sequence[int]], methods: Mapping[str, Any]
) -> Iterator[Mapping[str, Any]]:
    validation_sets, test_sets = (
        [
            (part, accuracy(tuned, part, fine_tune_all.network))
            for tuned, part in zip(fine_tune_all.tuned, parts, strict=True)
        ]
        for parts in (fine_tune_all.validation, fine_tune_all.test)
    )
    for method, (options, grid) in methods.items():
        found: list[tuple[float, float, float]] = []
        for tasks in sets:
            configs = [{**options, "alpha": alpha} for alpha in grid] or [options]
            candidates = [fine_tune_all.merged(tasks, method, one) for one in configs]
            values = [
                _compute_accuracies(fine_tune_all.network, candidate, [validation_sets[task] for task in tasks])[1]
                for candidate in candidates
            ]
            best = values.index(max(values))
            scores = _compute_accuracies(fine_tune_all.network, candidates[best], [test_sets[task] for task in tasks])
            found.append((float(configs[best].get("alpha", 1)), *scores))
        alpha, exact, share = (fmean(one[column] for one in found) for column in range(3))
        yield {"tasks": name, "method": method, "alpha": alpha, "accuracy": exact, "share": share}


def _compute_accuracies(network: Network, weights: Weights, parts: Sequence[tuple[Data, float]]) -> tuple[float, float]:
    """Return the mean accuracy and the mean accuracy relative to the fine-tunes, whose accuracies are in `parts`."""
    scores = [(accuracy(weights, part, network), baseline) for part, baseline in parts]
    return fmean(merged_accuracy for merged_accuracy, _ in scores), fmean(
        merged_accuracy / baseline for merged_accuracy, baseline in scores
    )
