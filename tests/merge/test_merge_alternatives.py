"""A merge's plain alternatives, on regression models whose errors are known."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file
from structlog.testing import capture_logs
from torch import Tensor, nn
from torch.nn.functional import dropout, mse_loss
from torch.utils.data import TensorDataset

from ripieno import Task, load
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.spec import SpecInvalid
from tests.merge.test_merge_run import table
from tests.support.digits_runs import open_inline_pool

pytestmark = pytest.mark.integration


AUTO = {"ensemble": {"weights": "auto"}}
FEATURES = 8
SIMILAR = torch.eye(FEATURES)
"""Weights of models with independent errors of one size."""


class Zero(Task):
    """The target is zero, so a linear model's weights are its error. There are only ten validation samples."""

    def model(self) -> nn.Module:
        return nn.Linear(FEATURES, 1, bias=False)

    def data(self, split: str) -> TensorDataset:
        count = 10 if split == "validation" else 200
        inputs = torch.randn(count, FEATURES, generator=torch.Generator().manual_seed(len(split)))
        return TensorDataset(inputs, torch.zeros(count, 1))

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return mse_loss(model(batch[0]), batch[1])


def merge(state: Path, members: Tensor, method: Any, task: str = "Zero", **options: Any) -> Outcome:
    sources = [str(state / f"{number}.safetensors") for number in range(len(members))]
    for weight, file in zip(members, sources, strict=True):
        save_file({"weight": weight[None].clone()}, file)
    section = {"sources": sources, "method": method, "metric": "loss", "allow_unrelated": True, **options}
    spec = {"task": f"{__name__}:{task}", "merge": section, "state": str(state), "tracking": {"enabled": False}}
    outcome = start(check(spec), open_pool=open_inline_pool)
    assert outcome.outcome == "done", outcome.reason
    return outcome


def compute_errors(weights: Tensor, split: str) -> Tensor:
    return (weights @ Zero().data(split).tensors[0].T).square()


def read_manifest(outcome: Outcome) -> Any:
    return json.loads((outcome.folder / "results" / "merge.json").read_text())


def test_auto_prefers_equal_weights_to_overfitted_ones(tmp_path: Path) -> None:
    outcome = merge(tmp_path, SIMILAR, AUTO)
    equal, fitted, best = (row for row in table(outcome).to_pylist() if row["kind"] != "source")
    assert fitted["validation_loss"] < equal["validation_loss"]
    assert equal["best"]
    assert outcome.metrics["test_loss"] == pytest.approx(float(compute_errors(SIMILAR.mean(0), "test").mean()))
    by_fold = compute_errors(SIMILAR, "validation").view(FEATURES, 2, 5).mean(1)
    winners = (by_fold.sum(1, keepdim=True) - by_fold).argmin(0)
    assert best["value"] == pytest.approx(float(by_fold[winners, range(5)].mean()))
    assert best["value"] > best["validation_loss"]
    assert replay(outcome.folder).same


def test_auto_fits_weights_to_leave_out_a_bad_member(tmp_path: Path) -> None:
    outcome = merge(tmp_path, torch.stack([SIMILAR[0], -SIMILAR[0], 10 * SIMILAR[1]]), AUTO)
    torch.testing.assert_close(load(outcome.run, state=tmp_path).weights, torch.tensor([0.5, 0.5, 0.0]))


def test_the_best_source_is_saved_if_the_soup_is_worse(tmp_path: Path) -> None:
    outcome = merge(tmp_path, torch.stack([10 * SIMILAR[1], SIMILAR[0]]), ["uniform", "best_source"])
    assert torch.equal(load(outcome.run, state=tmp_path).weight[0], SIMILAR[0])


@pytest.mark.parametrize("method", ["ensemble", "greedy_soup"])
def test_equal_weights_are_shown_but_not_chosen_unless_listed(tmp_path: Path, method: str) -> None:
    outcome = merge(tmp_path, SIMILAR, method)
    expected = float(compute_errors(SIMILAR.mean(0), "test").mean())
    (baseline,) = (row for row in table(outcome).to_pylist() if row["kind"] == "baseline")
    assert baseline["test_loss"] == pytest.approx(expected)
    assert outcome.metrics["test_loss"] > expected
    assert read_manifest(outcome)["alternatives"]["equal_weights"]["metrics"]["test"]["loss"] == baseline["test_loss"]
    assert baseline["label"] in dict(outcome.rows)["equal weights"]


@pytest.mark.parametrize("method", ["best_source", {"ensemble": {"weights": {"choice": ["auto", "equal"]}}}])
def test_a_meaningless_choice_is_rejected(tmp_path: Path, method: Any) -> None:
    with pytest.raises(SpecInvalid, match=r"merge\.method"):
        merge(tmp_path, SIMILAR, method)


class Dropping(Zero):
    def model(self, rate: float = 0.0) -> nn.Module:
        model = super().model()
        model.register_forward_hook(lambda module, inputs, outputs: dropout(outputs, rate, module.training))
        return model


@pytest.mark.parametrize("third", [10, -1])
def test_a_greedy_soup_has_the_arguments_of_its_best_source(tmp_path: Path, third: int) -> None:
    sources = [{"path": f"{tmp_path}/{n}.safetensors", "model": {"rate": rate}} for n, rate in enumerate([0.5, 0, 0])]
    members = torch.stack([10 * SIMILAR[1], SIMILAR[0], third * SIMILAR[0]])
    outcome = merge(tmp_path, members, "greedy_soup", "Dropping", sources=sources)
    assert read_manifest(outcome)["model"] == {"rate": 0}
    assert len(read_manifest(outcome)["members"]) == (2 if third < 0 else 1)


class RejectsMean(Zero):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        if torch.allclose(model.weight, SIMILAR.mean(0)):
            raise ValueError("unusable mean")
        return super().loss(model, batch)


def test_a_failing_baseline_does_not_fail_the_merge(tmp_path: Path) -> None:
    outcome = merge(tmp_path, SIMILAR, "greedy_soup", "RejectsMean")
    assert "equal weights" not in dict(outcome.rows)
    assert "unusable mean" in dict(outcome.rows)["warning"]
    assert replay(outcome.folder).same


def test_the_manifest_names_the_checkpoint_and_key(tmp_path: Path) -> None:
    torch.save({"net": {"weight": SIMILAR[:1]}, "ema": {"weight": SIMILAR[1:2]}}, tmp_path / "last.pt")
    sources = [str(tmp_path / "last.pt"), str(tmp_path / "0.safetensors")]
    with capture_logs() as logs:
        outcome = merge(tmp_path, SIMILAR[:1], "uniform", sources=sources, weights_in="ema")
    places = [(source["path"], source.get("key")) for source in read_manifest(outcome)["sources"]]
    assert places == [(sources[0], "ema"), (sources[1], None)]
    assert "weights_in_not_applied" in [log["event"] for log in logs]
