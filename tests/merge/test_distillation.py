"""The merge method `distill`, and the summary of a soup that merged nothing."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from ripieno import Split, Task, load
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.spec import SpecInvalid
from tests.merge.test_merge_alternatives import FEATURES, SIMILAR, Zero, merge, read_manifest
from tests.support.digits_runs import open_inline_pool

pytestmark = pytest.mark.integration

SAMPLES = 120
TRUTH = torch.randn(3, FEATURES, generator=torch.Generator().manual_seed(0))
CLASS_WEIGHTS = torch.tensor([3.0, 1.0, 0.5])


class Classes(Task):
    """A linear problem. With `hidden`, the model has two layers."""

    def model(self, hidden: int = 0) -> nn.Module:
        sizes = [(FEATURES, hidden), (hidden, 3)] if hidden else [(FEATURES, 3)]
        return nn.Sequential(*(nn.Linear(*size, bias=False) for size in sizes))

    def data(self, split: Split) -> TensorDataset:
        inputs = torch.randn(SAMPLES, FEATURES, generator=torch.Generator().manual_seed(len(split)))
        return TensorDataset(inputs, (inputs @ TRUTH.T).argmax(1))


class WeightedClasses(Classes):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return nn.functional.cross_entropy(model(batch[0]), batch[1], CLASS_WEIGHTS)


class WithoutTraining(Classes):
    def data(self, split: Split) -> TensorDataset:
        return TensorDataset(*super().data(split)[: 0 if split == Split.TRAIN else None])


class Intervals(Zero):
    quantiles = (0.5,)


def make_members() -> list[Tensor]:
    """Return the weights of three noisy models, of which the last is the best."""
    noise = torch.randn(3, *TRUTH.shape, generator=torch.Generator().manual_seed(1))
    return [TRUTH + scale * each for scale, each in zip((1.6, 1.8, 0.6), noise, strict=True)]


def build_spec(state: Path, method: Any, task: str = "Classes", members: list[Tensor] | None = None) -> dict[str, Any]:
    """The first source has two layers, whose product is its weight."""
    first, *others = members or make_members()
    states = [{"0.weight": torch.eye(FEATURES), "1.weight": first}, *({"0.weight": other} for other in others)]
    sources = []
    for number, tensors in enumerate(states):
        save_file(tensors, file := state / f"{number}.safetensors")
        sources.append({"path": str(file), "model": {"hidden": 0 if number else FEATURES}})
    section = {"sources": sources, "method": method, "metric": "loss"}
    return {"task": f"{__name__}:{task}", "merge": section, "state": str(state), "tracking": {"enabled": False}}


def run(spec: dict[str, Any]) -> Outcome:
    outcome = start(check(spec), open_pool=open_inline_pool)
    assert outcome.outcome == "done", outcome.reason
    return outcome


def load_weight(outcome: Outcome) -> Tensor:
    (weight,) = load(outcome.run, state=outcome.folder.parent).parameters()
    return weight.detach()


@pytest.mark.parametrize(
    ("task", "share", "temperature"), [("Classes", 0.5, 2.0), ("Classes", 1.0, 1.0), ("WeightedClasses", 0.3, 4.0)]
)
def test_the_student_equals_a_plain_loop_from_the_best_source(
    tmp_path: Path, task: str, share: float, temperature: float
) -> None:
    options = {"epochs": 12, "lr": 0.02, "batch_size": SAMPLES, "teacher": share, "temperature": temperature}
    outcome = run(build_spec(tmp_path, {"distill": {**options, "weights": "equal"}}, task))
    inputs, labels = Classes().data(Split.TRAIN).tensors
    teacher = torch.stack([(inputs @ member.T).softmax(1) for member in make_members()]).mean(0)
    softened = nn.functional.normalize(teacher ** (1 / temperature), p=1, dim=1)
    weight = make_members()[-1].requires_grad_()
    optimizer = torch.optim.AdamW([weight], lr=0.02)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 12)
    for _ in range(12):
        logits = inputs @ weight.T
        hard = nn.functional.cross_entropy(logits, labels, CLASS_WEIGHTS if task == "WeightedClasses" else None)
        soft = temperature**2 * nn.functional.cross_entropy(logits / temperature, softened)
        optimizer.zero_grad()
        (share * soft + (1 - share) * hard).backward()
        optimizer.step()
        schedule.step()
    torch.testing.assert_close(load_weight(outcome), weight.detach(), rtol=0, atol=1e-4)
    assert read_manifest(outcome)["model"] == {"hidden": 0}
    assert read_manifest(outcome)["alternatives"]["equal_weights"]["label"].startswith("ensemble")
    assert replay(outcome.folder).same


def test_a_regression_student_reaches_the_ensembles_mean(tmp_path: Path) -> None:
    options = {"weights": "equal", "teacher": 1, "lr": 0.05, "epochs": 30}
    outcome = merge(tmp_path, SIMILAR, {"distill": options})
    torch.testing.assert_close(load_weight(outcome)[0], SIMILAR.mean(0), rtol=0, atol=1e-3)


def test_the_defaults_beat_the_best_source(tmp_path: Path) -> None:
    outcome = run(build_spec(tmp_path, "distill"))
    best_source = read_manifest(outcome)["alternatives"]["best_source"]["metrics"]
    assert outcome.metrics["test_loss"] < best_source["test"]["loss"]


def test_the_best_source_stays_if_training_makes_it_worse(tmp_path: Path) -> None:
    members = [-TRUTH, -2 * TRUTH, 5 * TRUTH]
    outcome = run(build_spec(tmp_path, {"distill": {"weights": "equal", "teacher": 1, "lr": 1.0}}, members=members))
    assert torch.equal(load_weight(outcome), members[-1])


def test_options_can_be_searched_beside_other_methods(tmp_path: Path) -> None:
    spec = build_spec(tmp_path, [{"distill": {"lr": {"log": [0.02, 0.1]}}}, "ensemble", "best_source"])
    spec["merge"]["trials"] = 3
    assert read_manifest(run(spec))["recipe"] == "distill"


@pytest.mark.parametrize(("task", "cause"), [("WithoutTraining", "training split"), ("Intervals", "quantiles")])
def test_a_task_that_cannot_be_distilled_is_rejected(tmp_path: Path, task: str, cause: str) -> None:
    spec = build_spec(tmp_path, "distill", task)
    if task == "Intervals":
        spec["merge"] = {"parents": {"count": 2}, "method": "distill", "metric": "loss"}
    with pytest.raises(SpecInvalid, match=rf"merge\.method.*{cause}"):
        check(spec)


@pytest.mark.parametrize("options", [{"weights": "stacked"}, {"lr": "fast"}, {"teacher": 0}, {"epochs": -1}], ids=str)
def test_an_invalid_option_is_rejected_by_name(tmp_path: Path, options: dict[str, Any]) -> None:
    with pytest.raises(SpecInvalid, match=rf"merge\.method\.distill\.{next(iter(options))}"):
        check(build_spec(tmp_path, {"distill": options}))


@pytest.mark.parametrize(("scales", "kept"), [((0.1, 10.0), 1), ((1.0, 1.0), 2)])
def test_only_a_soup_of_one_source_points_to_the_ensemble(tmp_path: Path, scales: tuple[float, ...], kept: int) -> None:
    outcome = merge(tmp_path, SIMILAR[:2] * torch.tensor(scales)[:, None], "greedy_soup")
    assert len(read_manifest(outcome)["members"]) == kept
    hints = [text for _, text in outcome.rows if "ensemble" in text and "distill" in text]
    assert len(hints) == (kept == 1)
    assert all("0.safetensors" in text for text in hints)
