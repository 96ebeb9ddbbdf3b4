"""Whole-split metrics equal scikit-learn's, however the split is divided."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import replace
from functools import lru_cache
from math import exp, isfinite, nan
from typing import Any

import numpy as np
import pytest
import torch
from sklearn.metrics import (
    accuracy_score,
    f1_score,
    precision_score,
    r2_score,
    recall_score,
    roc_auc_score,
    top_k_accuracy_score,
)
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import Dataset, TensorDataset

from ripieno.trainers import Context, Each, Split, Task, Tensors, Total, Weighted, run_kind
from ripieno.trainers.errors import MetricsInvalid
from tests.support.invalid_tasks import FailingSummary

SAMPLES, CLASSES = 61, 3
RARE = 2


class Screening(Task):
    """Classes of which one is so rare that most batches have none of it."""

    def model(self) -> nn.Module:
        return nn.Linear(4, CLASSES)

    def data(self, split: Split) -> Dataset[Any]:
        rng = torch.Generator().manual_seed(8)
        labels = torch.randint(2, (SAMPLES,), generator=rng)
        labels[[3, 4, 30, 57]] = RARE
        return TensorDataset(torch.randn(SAMPLES, 4, generator=rng) + labels[:, None] / 2, labels)

    def metrics(self, model: nn.Module, batch: Any) -> Mapping[str, Any]:
        inputs, targets = batch
        outputs = model(inputs)
        found = outputs.argmax(dim=1)
        hits = int(((found == RARE) & (targets == RARE)).sum())
        positives, predicted = int((targets == RARE).sum()), int((found == RARE).sum())
        confusion = torch.zeros(CLASSES, CLASSES, dtype=torch.long).index_put_(
            (targets, found), torch.ones_like(targets), accumulate=True
        )
        truth, guess = inputs[:, 0].double(), outputs[:, 0].double()
        squares = torch.stack([torch.ones_like(truth), truth, truth**2, (truth - guess) ** 2])
        of_set = inputs[:, 1] > 0  # a validation split of two sets
        right = {
            name: Weighted.of_sums((found == targets)[chosen].sum(), chosen.sum())
            for name, chosen in {"accuracy.clean": of_set, "accuracy.noisy": ~of_set}.items()
        }
        sometimes = {"of_many": float(len(targets))} if len(targets) > 3 else {}
        rare = None if targets[0] != RARE else 1.0
        return {
            "loss": cross_entropy(outputs, targets).item(),
            "recall": Weighted.of_sums(hits, positives),
            "precision": Weighted.of_sums(hits, predicted),
            "f1": Weighted.of_sums(2 * hits, predicted + positives),
            "confusion": Total(confusion),
            "scores": Each(outputs.softmax(dim=1)),
            "targets": Each(targets),
            "rare_first": rare,
            "top_2": (outputs.topk(2).indices == targets[:, None]).any(dim=1).double().mean(),
            "squares": Total(squares.sum(dim=1)),
            **right,
            **sometimes,
        }

    def summary(self, figures: Mapping[str, Any]) -> Mapping[str, float]:
        confusion = figures["confusion"].double()
        count, total, squared, missed = figures["squares"].tolist()
        return {
            "auc": roc_auc_score(figures["targets"], figures["scores"], multi_class="ovr"),
            "macro_recall": (confusion.diagonal() / confusion.sum(dim=1)).mean().item(),
            "perplexity": exp(figures["loss"]),
            "r2": 1 - missed / (squared - total**2 / count),
        }


@lru_cache
def weights() -> Tensors:
    return run_kind("init", {}, {"model": {}}, Context(Screening(), 2))[0]["weights"]


def evaluated(task: Task, batch: int, parts: int) -> Mapping[str, float]:
    """Evaluate as a strategy does: each part separately, then their summary."""
    context = replace(Context(task, 2), evaluation_batch=batch)
    inputs, start = {}, 0
    for number, part in enumerate(np.array_split(np.arange(SAMPLES), parts)):
        params = {"model": {}, "split": "test", "start": start, "count": len(part)}
        inputs[f"collected.{number}"] = run_kind("evaluate", {"weights": weights()}, params, context)[0]["collected"]
        start += len(part)
    outputs, metrics = run_kind("summarise", inputs, {"parts": parts, "model": {}}, context)
    assert not outputs
    return metrics


@pytest.mark.parametrize(("batch", "parts"), [(61, 1), (1, 1), (2, 7), (10, 3), (13, 61)])
def test_whole_split_metrics_equal_scikit_learns(batch: int, parts: int) -> None:
    context = Context(Screening(), 2)
    model = context.model({})
    model.load(weights())
    inputs, targets = context.batch(Split.TEST, torch.arange(SAMPLES))
    with torch.no_grad():
        scores = model.module(inputs)
    found = scores.argmax(dim=1)
    clean = (inputs[:, 1] > 0).numpy()
    expected = {
        "top_2": top_k_accuracy_score(targets, scores, k=2, labels=range(CLASSES)),
        "r2": r2_score(inputs[:, 0].double(), scores[:, 0].double()),
        "accuracy.clean": accuracy_score(targets[clean], found[clean]),
        "accuracy.noisy": accuracy_score(targets[~clean], found[~clean]),
        "loss": cross_entropy(scores, targets).item(),
        "recall": recall_score(targets == RARE, found == RARE),
        "precision": precision_score(targets == RARE, found == RARE),
        "f1": f1_score(targets == RARE, found == RARE),
        "auc": roc_auc_score(targets, scores.softmax(dim=1), multi_class="ovr"),
        "macro_recall": recall_score(targets, found, average="macro"),
        "perplexity": exp(cross_entropy(scores, targets).item()),
    }
    assert 0 < expected["recall"] < 1
    metrics = dict(evaluated(Screening(), batch, parts))
    for name in ("of_many", "rare_first"):
        metrics.pop(name, None)
    assert metrics == pytest.approx(expected, rel=1e-6)


def test_half_precision_evaluation_is_close_to_float32() -> None:
    params = {"model": {}, "split": "test", "start": 0, "count": SAMPLES}
    exact, half = (
        run_kind(
            "evaluate", {"weights": weights()}, params, replace(Context(Screening(), 2), evaluation_precision=precision)
        )[1]
        for precision in ("float32", "bfloat16")
    )
    assert half["loss"] != exact["loss"]
    assert half["loss"] == pytest.approx(exact["loss"], rel=0.02)


def test_a_metric_in_only_some_batches_is_averaged_over_those() -> None:
    assert evaluated(Screening(), 30, 1)["of_many"] == 30  # 30, 30 and 1
    assert "of_many" not in evaluated(Screening(), 3, 1)
    assert evaluated(Screening(), 1, 1)["rare_first"] == 1
    assert "rare_first" not in evaluated(Screening(), 61, 1)


def test_trials_and_candidates_report_whole_split_metrics() -> None:
    whole = evaluated(Screening(), 250, 1)
    params = {"number": 1, "start": 0.0, "end": 1.0, "batch_size": 10, "optimizer": {"name": "sgd", "lr": 1e-12}}
    params |= {"clip_norm": None, "validation": 0, "model": {}, "metric": "auc"}
    metrics = run_kind("trial", {"weights": weights()}, params, replace(Context(Screening(), 2), evaluation_batch=7))[1]
    names = ("auc", "f1", "recall", "macro_recall")
    assert {name: metrics[f"validation_{name}"] for name in names} == pytest.approx(
        {name: whole[name] for name in names}
    )


class Returning(Screening):
    """Its metrics and summary return whatever the test sets."""

    what: Any = None
    made: Any = None

    def metrics(self, model: nn.Module, batch: Any) -> Any:
        return self.what

    def summary(self, figures: Mapping[str, Any]) -> Any:
        return self.made


@pytest.mark.parametrize(
    ("what", "pattern"),
    [
        (None, r"Task\.metrics returned None.*mapping"),
        ({"f1": "0.5"}, r"Task\.metrics returned str '0\.5' as 'f1'.* number"),
        ({"f1": [0.5]}, r"list \[0\.5\] as 'f1'.* number"),
        ({"f1": torch.ones(2)}, r"as 'f1'.* number"),
        ({"samples": 1.0}, "reserved.*'samples'"),
        ({"weight.f1": 1.0}, "reserved.*'weight.f1'"),
        ({"": 1.0}, "''.*200"),
        ({"\ud800": 1.0}, r"'\\ud800'.*printable"),
        ({"f" * 201: 1.0}, "f'.*200"),
        ({"f1": Weighted(0.5, -1)}, "weight of -1"),
        ({"f1": Each(torch.tensor(1.0))}, r"Each.* 'f1'.*tensor of shape"),
        ({"f1": Total("many")}, "'many' as 'f1'.* tensor"),
    ],
)
def test_invalid_metric_values_are_rejected(what: Any, pattern: str) -> None:
    task = Returning()
    task.what, task.made = what, {}
    with pytest.raises(MetricsInvalid, match=pattern):
        evaluated(task, 10, 1)


@pytest.mark.parametrize("returned", [None, {"auc": "high"}, {"samples": 1.0}])
def test_a_summary_that_is_not_a_mapping_of_numbers_is_rejected(returned: Any) -> None:
    task = Returning()
    task.what, task.made = {"loss": 1.0}, returned
    with pytest.raises(MetricsInvalid, match=r"Task\.summary returned"):
        evaluated(task, 10, 1)


class WithoutSummary(Screening):
    summary = Task.summary


def test_a_total_without_a_summary_is_rejected() -> None:
    with pytest.raises(MetricsInvalid, match=r"'confusion'.*Task\.summary"):
        run_kind(
            "evaluate",
            {"weights": weights()},
            {"model": {}, "split": "test", "start": 0, "count": 10},
            Context(WithoutSummary(), 2),
        )


class NotANumber(Screening):
    summary = Task.summary

    def metrics(self, model: nn.Module, batch: Any) -> Mapping[str, Any]:
        return {"loss": 0.5, "odd": float("nan")}


@pytest.mark.parametrize("parts", [1, 3])
def test_a_ratio_of_zero_sums_is_zero_and_an_empty_mean_is_omitted(parts: int) -> None:
    """Like scikit-learn's precision without any positive prediction."""
    task = Returning()
    task.what, task.made = {"precision": Weighted.of_sums(0, 0), "loss": Weighted(nan, 0), "rare": None}, {}
    assert evaluated(task, 10, parts) == {"precision": 0.0}


class Textbook(Screening):
    """Has typical metrics that raise if the model's outputs overflow or are NaN."""

    def metrics(self, model: nn.Module, batch: Any) -> Mapping[str, Any]:
        loss = self.loss(model, batch)
        assert isinstance(loss, torch.Tensor)
        return {"loss": loss, "perplexity": exp(loss), "scores": Each(model(batch[0])[:, 0]), "classes": Each(batch[1])}

    def summary(self, figures: Mapping[str, Any]) -> Mapping[str, float]:
        return {"auc": roc_auc_score(figures["classes"] == RARE, figures["scores"])}


@pytest.mark.parametrize("metric", ["perplexity", "auc"])
@pytest.mark.parametrize("scale", [1e4, 1e38, nan])
def test_metrics_of_non_finite_outputs_are_nan_without_an_error(scale: float, metric: str) -> None:
    context = Context(Textbook(), 2)
    large = {name: tensor * scale for name, tensor in weights().items()}
    params = {"model": {}, "split": "test", "start": 0, "count": SAMPLES}
    outputs, metrics = run_kind("evaluate", {"weights": large}, params, context)
    assert not isfinite(metrics["loss"])
    figures = run_kind("summarise", {"collected.0": outputs["collected"]}, {"parts": 1, "model": {}}, context)[1]
    assert not isfinite(figures["loss"])
    trial = {"number": 1, "start": 0.0, "end": 1.0, "batch_size": SAMPLES, "optimizer": {"name": "sgd", "lr": 1e-9}}
    trial |= {"clip_norm": None, "validation": 0, "model": {}, "metric": metric}
    assert run_kind("trial", {"weights": large}, trial, context)[1]["diverged"] == 1


def test_a_part_that_cannot_be_summarized_keeps_its_means() -> None:
    """A part may lack a class, for example. A search ranks by such parts at first."""
    context = Context(FailingSummary(), 2)
    weights_ = run_kind("init", {}, {"model": {}}, context)[0]["weights"]
    params = {"model": {}, "split": "validation", "start": 0, "count": 6, "drawn": 6}
    outputs, metrics = run_kind("evaluate", {"weights": weights_}, params, context)
    figures = run_kind("summarise", {"collected.0": outputs["collected"]}, {"parts": 1, "whole": False}, context)[1]
    assert figures["loss"] == pytest.approx(metrics["loss"])
    with pytest.raises(ValueError, match="one class"):
        run_kind("summarise", {"collected.0": outputs["collected"]}, {"parts": 1}, context)


@pytest.mark.parametrize(("metric", "diverged"), [("loss", 0.0), (None, 0.0), ("odd", 1.0)])
def test_only_the_selection_metric_marks_a_trial_as_diverged(metric: str | None, diverged: float) -> None:
    params = {"number": 1, "start": 0.0, "end": 1.0, "batch_size": 10, "optimizer": {"name": "sgd", "lr": 0.1}}
    params |= {"clip_norm": None, "validation": 0, "model": {}, "metric": metric}
    outputs, metrics = run_kind("trial", {"weights": weights()}, params, Context(NotANumber(), 2))
    assert (metrics["diverged"], "weights" in outputs) == (diverged, not diverged)
    params |= {"draw": 0, "epoch": 0, "block": 0, "steps": 2, "start": 0, "count": 20}
    params = {name: value for name, value in params.items() if name not in ("number", "end", "validation")}
    assert run_kind("candidate", {}, params, Context(NotANumber(), 2))[1]["diverged"] == diverged


@pytest.mark.parametrize(("samples", "raises"), [(3, False), (SAMPLES, True)])
def test_a_summary_that_fails_on_a_subset_keeps_the_mean_metrics(samples: int, raises: bool) -> None:
    params = {"draw": 0, "epoch": 0, "block": 0, "steps": 1, "start": 0, "count": samples, "batch_size": 10}
    params |= {"optimizer": {"name": "sgd", "lr": 0.1}, "clip_norm": None, "model": {}, "metric": "auc"}
    with pytest.raises(ValueError, match="one class") if raises else nullcontext():
        metrics = run_kind("candidate", {}, params, Context(OneClass(), 2))[1]
        assert metrics["diverged"] == 0
        assert {"validation_loss", "validation_auc"} & metrics.keys() == {"validation_loss"}


class OneClass(Screening):
    def summary(self, figures: Mapping[str, Any]) -> Mapping[str, float]:
        raise ValueError("only one class is present")
