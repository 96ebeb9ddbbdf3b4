"""Training options reach every kind of optimizer step, with PyTorch's own functions as the oracle."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.optim import SGD

from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.spec import Spec, SpecInvalid
from ripieno.trainers.training.training_loop_options import StepOptions, TrainOptions, encode_options
from tests.support.digits_runs import open_inline_pool

TASK = "tests.support.digits_task:Digits"
LIMIT = 0.004
ONE = {"workers": 1, "batch_size": 300, "epochs": 1, "optimizer": {"name": "sgd", "lr": 0.5, "momentum": 0.9}}
SECTIONS: Mapping[str, Mapping[str, Any]] = {
    "central": {"train": ONE},
    "local steps": {"train": {**ONE, "local_steps": 2}},
    "trial": {
        "search": {**ONE, "trials": 1, "method": "random", "confirm": None, "space": {"batch_size": {"choice": [300]}}}
    },
}


class ClippingSgd(SGD):
    def step(self, closure: Any = None) -> Any:
        nn.utils.clip_grad_value_([p for group in self.param_groups for p in group["params"]], LIMIT)
        return super().step(closure)


def train(state: Path, verb: str, section: Mapping[str, Any]) -> dict[str, torch.Tensor]:
    spec = Spec.model_validate({"task": TASK, "state": str(state), "tracking": {"enabled": False}, verb: section})
    outcome = start(spec, open_pool=open_inline_pool)
    assert outcome.model_file is not None, outcome.reason
    return load_file(outcome.model_file)


@pytest.mark.parametrize("name", SECTIONS)
@pytest.mark.slow
def test_clip_value_equals_clip_grad_value(name: str, tmp_path: Path) -> None:
    ((verb, section),) = SECTIONS[name].items()
    oracle = {**section["optimizer"], "name": f"{__name__}:ClippingSgd"}
    clipped = train(tmp_path, verb, {**section, "clip_value": LIMIT})
    torch.testing.assert_close(clipped, train(tmp_path, verb, {**section, "optimizer": oracle}), rtol=0, atol=0)
    assert not torch.equal(clipped["0.weight"], train(tmp_path, verb, section)["0.weight"])


def test_clip_value_does_not_hide_an_overflow() -> None:
    gradient = torch.tensor([3.0, -0.25, torch.inf, -torch.inf])
    StepOptions(clip_value=0.5).transform_gradient(gradient)
    assert gradient[:2].tolist() == [0.5, -0.25]
    assert not gradient[2:].isfinite().any()


@pytest.mark.parametrize(
    "other", [{"clip_norm": 1.0, "trainer": "fsdp", "workers": 2}, {"trainer": "deepspeed"}], ids=str
)
def test_clip_value_is_rejected_where_it_cannot_apply(other: Mapping[str, Any], tmp_path: Path) -> None:
    with pytest.raises(SpecInvalid) as invalid:
        check({"task": TASK, "state": str(tmp_path), "train": {"workers": 1, "clip_value": 1.0, **other}})
    assert [problem.keys for problem in invalid.value.problems] == [("train", "clip_value")]


def test_options_added_after_the_release_are_sent_only_when_set() -> None:
    released = {"batch_size", "drop_last", "clip_norm", "micro_batch_size", "precision"}
    assert encode_options(TrainOptions(), TrainOptions).keys() == released
    assert encode_options(TrainOptions(clip_value=2.0), StepOptions) == {"clip_norm": None, "clip_value": 2.0}
