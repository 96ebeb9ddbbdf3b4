"""`train.continues`: 4 + 4 epochs equal 8, bit for bit, or a warning names the difference."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from structlog.testing import capture_logs
from torch import nn
from torch.utils.data import Dataset, TensorDataset, random_split

from ripieno import Split, Task
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight.check_environment import check_splits
from ripieno.orchestrator.runs.preflight.validate_spec import check
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.spec import Spec, Train
from ripieno.orchestrator.spec.validation_errors import SpecInvalid
from tests.support.digits_runs import open_inline_pool

pytestmark = pytest.mark.integration


def make_rows(count: int, seed: int) -> TensorDataset:
    generator = torch.Generator().manual_seed(seed)
    inputs = torch.randn(count, 12, generator=generator)
    return TensorDataset(inputs, (inputs[:, 0] + torch.randn(count, generator=generator) > 0).long())


class Overfitting(Task):
    """Its validation loss is lowest in the first epochs. It has dropout and running statistics."""

    def model(self, width: int = 16) -> nn.Module:
        return nn.Sequential(nn.Linear(12, width), nn.BatchNorm1d(width), nn.Dropout(0.1), nn.Linear(width, 2))

    def data(self, split: Split) -> Dataset[Any]:
        return make_rows(50, list(Split).index(split))


class RandomSplit(Overfitting):
    def data(self, split: Split) -> Dataset[Any]:
        return random_split(make_rows(100, 0), [50, 25, 25])[list(Split).index(split)]


class TrainedOnTestData(Overfitting):
    def data(self, split: Split) -> Dataset[Any]:
        return make_rows(50, 2 if split is Split.TRAIN else 7 + list(Split).index(split))


def make_spec(state: Path, task: str = "Overfitting", seed: int = 0, **train: Any) -> Spec:
    usual = {"workers": 1, "batch_size": 10, "quorum": "full", "optimizer": {"name": "adamw", "lr": 0.05}}
    spec = {"task": f"{__name__}:{task}", "state": str(state), "seed": seed, "tracking": {"enabled": False}}
    return Spec.model_validate({**spec, "train": usual | train})


def run(spec: Spec, name: str | None = None) -> tuple[Outcome, list[str]]:
    """Return the outcome and the logged warnings."""
    with capture_logs() as logs:
        outcome = start(spec, open_pool=open_inline_pool, name=name)
    assert outcome.outcome == "done", outcome.reason
    return outcome, [log["message"] for log in logs if log["event"] == "continues_differently"]


PLATEAU = {"metric": "loss", "patience": 1, "factor": 0.5, "cooldown": 1}
STOPPING = {"metric": "loss", "patience": 50}
LAWA = {"lawa": {"checkpoints": 4, "every": {"epochs": 1.5}}}

EQUAL: list[dict[str, Any]] = [
    {"learning_rate_plateau": PLATEAU, "clip_norm": 0.5, "clip_value": 0.2, "micro_batch_size": 5},
    {"learning_rate_plateau": PLATEAU, "early_stopping": STOPPING, "evaluate_every": {"rounds": 2}},
    {"learning_rate_plateau": PLATEAU, "early_stopping": {**STOPPING, "patience": 5}},
    {"learning_rate_plateau": PLATEAU, "checkpoints": {"best": {"metric": "loss"}}, "average": LAWA},
    {"average": "ema", "model": {"width": 8}, "frozen": ["0.bias"], "batch_size": 12, "drop_last": True},
    {"workers": 3, "compression": {"top_k": {"fraction": 0.1}}, "learning_rate_rule": "proportional"},
    {"workers": 2, "learning_rate_rule": "knee", "optimizer": {"name": "sgd", "lr": 0.05, "momentum": 0.9}},
    {"workers": 2, "gradients_per_round": 3, "learning_rate_schedule": {"name": "StepLR", "step_size": 3}},
    {"workers": 2, "gradients_per_round": 4, "balance": True},
    {"workers": 3, "elastic_batch": {"max": 30}, "precision": "float16"},
    {"workers": 2, "exchange": "collective", "average": LAWA, "early_stopping": STOPPING},
]

NOT_COMPARED = {
    "local_steps": "refused",
    "outer_optimizer": "needs local steps",
    "overlap": "needs local steps",
    "start": "refused",
    "late": "depends on timing",
    "wait_for_retries": "depends on timing",
    "min_workers": "depends on timing",
    "registered_as": "does not affect training",
    "audit_every": "does not affect training",
    "exchange_dtype": "has no state",
    "rebatch": "needs Task.sample_costs, so test_rebatched_tasks.py compares it",
    "trainer": "has no state, or is refused like local steps",
}


def test_every_option_is_covered() -> None:
    assert {"quorum", "epochs", "max_steps", "continues", *NOT_COMPARED}.union(*EQUAL) == set(Train.model_fields)


def test_a_run_that_is_continued_by_steps_equals_one_long_run(tmp_path: Path) -> None:
    options = {"workers": 2, "learning_rate_schedule": {"name": "CosineAnnealingLR", "T_max": 13}}
    whole, _ = run(make_spec(tmp_path, max_steps=13, **options))
    run(make_spec(tmp_path, max_steps=4, **options), "first")
    second, _ = run(make_spec(tmp_path, max_steps=13, continues="first", **options))
    assert (second.weights_sha256, second.rounds, whole.rounds) == (whole.weights_sha256, 9, 13)


@pytest.mark.parametrize("options", EQUAL, ids=lambda options: "+".join(options))
def test_a_continued_run_equals_one_long_run(tmp_path: Path, options: dict[str, Any]) -> None:
    whole, _ = run(make_spec(tmp_path, epochs=8, **options))
    first, _ = run(make_spec(tmp_path, epochs=4, **options), "first")
    second, warnings = run(make_spec(tmp_path, epochs=8, continues="first", **options))
    assert not warnings
    assert second.weights_sha256 == whole.weights_sha256
    assert first.rounds + second.rounds == whole.rounds
    final = ("validation_loss", "test_loss")
    assert [second.metrics[name] for name in final] == [whole.metrics[name] for name in final]
    assert dict(second.rows).get("kept") == dict(whole.rows).get("kept")
    assert replay(second.folder).weights_sha256 == second.weights_sha256


def test_the_best_version_survives_two_continuations(tmp_path: Path) -> None:
    first, _ = run(make_spec(tmp_path, epochs=5, early_stopping=STOPPING))
    assert "epoch 5" not in dict(first.rows)["kept"]
    for epochs in (7, 9):
        later, _ = run(make_spec(tmp_path, epochs=epochs, continues="last", early_stopping=STOPPING))
        assert later.weights_sha256 == first.weights_sha256
        assert later.metrics["validation_loss"] == first.metrics["validation_loss"]


SCHEDULE = {"learning_rate_schedule": {"name": "CosineAnnealingLR", "T_max": "100%"}}
IMPATIENT = {"early_stopping": {**STOPPING, "patience": 1}}


@pytest.mark.parametrize(
    ("before", "now", "named"),
    [
        (SCHEDULE, SCHEDULE, "train.learning_rate_schedule"),
        ({"average": "ema"}, {"average": LAWA}, "train.average"),
        ({"learning_rate_plateau": {**PLATEAU, "patience": 0}}, {}, "train.learning_rate_plateau"),
        ({}, {"early_stopping": STOPPING}, "criterion (loss)"),
        (IMPATIENT, IMPATIENT, "train.early_stopping.patience"),
    ],
)
def test_inexactness_gives_a_warning(tmp_path: Path, before: dict[str, Any], now: dict[str, Any], named: str) -> None:
    run(make_spec(tmp_path, epochs=5, **before))
    _, (warning,) = run(make_spec(tmp_path, epochs=6, continues="last", **now))
    assert named in warning


def test_disabling_ema_on_continuation_returns_the_raw_weights(tmp_path: Path) -> None:
    whole, _ = run(make_spec(tmp_path, epochs=2))
    run(make_spec(tmp_path, epochs=1, average="ema"), "first")
    assert run(make_spec(tmp_path, epochs=2, continues="first"))[0].weights_sha256 == whole.weights_sha256


def test_optimizer_options_may_change_unless_the_state_does_not_fit_them(tmp_path: Path) -> None:
    def check_with(**options: Any) -> Spec:
        optimizer = {"name": "adamw", "lr": 0.01, **options}
        return check(make_spec(tmp_path, epochs=2, continues="last", optimizer=optimizer))

    run(make_spec(tmp_path, epochs=1))
    with pytest.raises(SpecInvalid, match="amsgrad") as refused:
        check_with(amsgrad=True)
    assert [problem.keys for problem in refused.value.problems] == [("train", "optimizer")]
    assert run(check_with(weight_decay=0.1))[0].rounds == 5


@pytest.mark.parametrize(
    ("before", "task", "seed", "is_refused"),
    [
        ("RandomSplit", "RandomSplit", 1, False),
        ("Overfitting", "Overfitting", 1, False),
        ("TrainedOnTestData", "Overfitting", 0, True),
        ("Overfitting", "TrainedOnTestData", 0, False),
    ],
)
def test_a_run_is_refused_if_the_earlier_one_trained_on_its_test_samples(
    tmp_path: Path, before: str, task: str, seed: int, is_refused: bool
) -> None:
    run(make_spec(tmp_path, before, epochs=0.2), "first")
    for source in ({"start": "run:first"}, {"continues": "first"}):
        errors = [found for found in check_splits(make_spec(tmp_path, task, seed, **source)) if not found.fallback]
        assert ["data(test)" in error.message and "first" in error.message for error in errors] == (
            [True] if is_refused else []
        )
