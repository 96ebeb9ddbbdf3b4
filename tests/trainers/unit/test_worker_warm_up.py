"""Worker warm-up runs once and does not affect later work."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from ripieno.testing.example_tasks import SGD, Digits, Training
from ripieno.trainers import Context, Split, fingerprint, run_kind

PARAMS: dict[str, Any] = {"splits": ["train"], "model": {"architecture": "dropout"}, "batch_size": 64}


class Counts(nn.Module):
    """Counts its calls outside its `state_dict`."""

    def __init__(self) -> None:
        super().__init__()
        self.inner, self.calls = nn.Linear(64, 10), 0

    def forward(self, x: Tensor) -> Tensor:
        self.calls += 1
        scores: Tensor = self.inner(x.flatten(1)) * self.calls
        return scores


class Watched(Digits):
    """`loaded` records each split that is loaded. With `fails`, every loss raises."""

    def __init__(self, fails: bool = False) -> None:
        self.loaded: list[Split] = []
        self.losses, self.fails = 0, fails

    def data(self, split: Split) -> Any:
        self.loaded.append(split)
        return super().data(split)

    def model(self, architecture: str = "counts") -> nn.Module:
        return Counts() if architecture == "counts" else super().model(architecture)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        self.losses += 1
        if self.fails:
            raise KeyError("sample 7")
        return super().loss(model, batch)


def test_warm_up_does_not_change_later_gradients() -> None:
    fresh, prepared = Training("dropout"), Training("dropout")
    run_kind("prepare", {}, PARAMS, prepared.context.for_work(-1))
    torch.rand(3)  # nor does anybody else's chance change it
    assert fingerprint(fresh.gradient(0, 0)[0]) == fingerprint(prepared.gradient(0, 0)[0])


def test_warm_up_reports_sample_counts_and_runs_once() -> None:
    task = Watched()
    context = Context(task, 3)
    params = {**PARAMS, "model": {}, "optimizer": SGD}
    for number in (-1, -2):
        outputs, metrics = run_kind("prepare", {}, params, context.for_work(number))
        assert (outputs, metrics) == ({}, {"train_samples": 1300.0, "rehearsed": 1.0, "parameters": 650.0})
    assert (task.loaded, task.losses) == ([Split.TRAIN], 1)


def test_module_state_from_the_warm_up_is_discarded() -> None:
    context = Context(Watched(), 3)
    run_kind("prepare", {}, {**PARAMS, "model": {}}, context.for_work(-1))
    assert context.model({}).module.calls == 0


def test_a_failed_warm_up_leaves_the_error_to_the_real_work() -> None:
    context = Context(Watched(fails=True), 3)
    _, metrics = run_kind("prepare", {}, {**PARAMS, "model": {}}, context.for_work(-1))
    assert metrics["rehearsed"] == 0
