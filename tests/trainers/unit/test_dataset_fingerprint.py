"""Dataset fingerprints tell whether two processes have the same samples."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
import torch
from torch.utils.data import Dataset, TensorDataset

from ripieno.testing.example_tasks import Training
from ripieno.trainers import run_kind
from ripieno.trainers.data.batch_collation import load_batch
from ripieno.trainers.data.dataset_comparison import fingerprint_dataset

X = torch.linspace(-1, 1, 60).reshape(20, 3)
Y = torch.arange(20) % 4


class Words(Dataset[Any]):
    """Has samples of every type that a task may return."""

    def __init__(self, ids: dict[str, int], noise: bool = False, clock: bool = False) -> None:
        self.ids, self.noise, self.clock, self.reads = ids, noise, clock, 0

    def __len__(self) -> int:
        return 20

    def __getitem__(self, index: int) -> dict[str, Any]:
        self.reads += 1
        x = X[index] + (torch.rand(3) if self.noise else 0) + (self.reads if self.clock else 0)
        return {"x": x, "word": self.ids["even" if index % 2 else "odd"], "text": f"sample {index}"}


def compute_fingerprint(dataset: Dataset[Any], samples: int = 20) -> float:
    found = fingerprint_dataset(partial(load_batch, dataset), samples, seed=3)
    assert found is not None
    return found


def test_equal_data_have_equal_fingerprints_even_with_global_rng_transforms() -> None:
    assert compute_fingerprint(TensorDataset(X, Y)) == compute_fingerprint(TensorDataset(X.clone(), Y.clone()))
    ids = {"even": 1, "odd": 2}
    assert compute_fingerprint(Words(ids, noise=True)) == compute_fingerprint(Words(dict(ids), noise=True))


@pytest.mark.parametrize(
    "other",
    [
        TensorDataset(X.flip(0), Y),
        TensorDataset(X, Y.flip(0)),
        TensorDataset(X * 1.001, Y),
        TensorDataset(X.roll(1, 1), Y),
        TensorDataset(X, Y, Y),
    ],
)
def test_order_and_contents_change_the_fingerprint(other: Dataset[Any]) -> None:
    assert compute_fingerprint(other) != pytest.approx(compute_fingerprint(TensorDataset(X, Y)), rel=1e-5)


def test_a_different_vocabulary_or_missing_samples_change_the_fingerprint() -> None:
    one = compute_fingerprint(Words({"even": 1, "odd": 2}))
    assert compute_fingerprint(Words({"even": 2, "odd": 1})) != pytest.approx(one, rel=1e-5)
    assert compute_fingerprint(TensorDataset(X, Y), 19) != pytest.approx(
        compute_fingerprint(TensorDataset(X, Y)), rel=1e-5
    )


def test_nondeterministic_data_have_no_fingerprint() -> None:
    assert fingerprint_dataset(partial(load_batch, Words({"even": 1, "odd": 2}, clock=True)), 20, 3) is None


def test_nan_and_infinities_have_a_fingerprint() -> None:
    strange = torch.tensor([[float("nan")], [float("inf")], [1.0]])
    assert compute_fingerprint(TensorDataset(strange), 3) == compute_fingerprint(TensorDataset(strange.clone()), 3)


def test_warm_up_reports_the_fingerprint_if_all_workers_should_have_the_same_data() -> None:
    training = Training("mlp")
    params = {"splits": ["train", "validation"]}
    _, metrics = run_kind("prepare", {}, {**params, "same_data": True}, training.context.for_work(-1))
    assert metrics["likeness.train"] != metrics["likeness.validation"]
    _, metrics = run_kind("prepare", {}, params, training.context.for_work(-2))
    assert "likeness.train" not in metrics
