"""Weights are merged into a model with other arguments only if they compute the same there. peft is the oracle."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from peft import LoraConfig, get_peft_model
from safetensors.torch import save_model
from torch import Tensor, nn
from torch.nn.functional import mse_loss
from torch.utils.data import TensorDataset

import ripieno
from ripieno.errors import SpecInvalid
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.spec import Spec
from tests.support.digits_runs import open_inline_pool

pytestmark = pytest.mark.integration

INPUTS = torch.randint(8, (40,), generator=torch.Generator().manual_seed(0))


class Adapted(ripieno.Task):
    """A regression with LoRA on an embedding and on a linear layer."""

    def model(self, activation: str = "Tanh", dropout: float = 0.0, **lora: Any) -> nn.Module:
        torch.manual_seed(0)
        base = nn.Sequential(nn.Embedding(8, 6), getattr(nn, activation)(), nn.Dropout(dropout), nn.Linear(6, 5))
        return get_peft_model(base, LoraConfig(r=4, target_modules=["0", "3"], **lora))

    def data(self, split: str) -> TensorDataset:
        return TensorDataset(INPUTS, torch.zeros(40, 5))

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return mse_loss(model(batch[0]), batch[1])


def read_updates(model: nn.Module) -> Tensor:
    layers = [layer for layer in model.modules() if hasattr(layer, "get_delta_weight")]
    return torch.cat([layer.get_delta_weight("default").flatten() for layer in layers]).detach()


def save_adapter(file: Path, seed: int, arguments: dict[str, Any]) -> tuple[dict[str, Any], Tensor]:
    """Save an adapter whose update has rank one, so that a sum of three fits into the model's rank."""
    model, generator = Adapted().model(**arguments), torch.Generator().manual_seed(seed)
    for name, parameter in model.named_parameters():
        if "lora_" in name:
            parameter.data = torch.randn(parameter.shape, generator=generator) / 4
            if "_A" in name:
                parameter.data[1:] = 0
    save_model(model, str(file))
    return {"path": str(file), "model": arguments}, read_updates(model)


def make_spec(state: Path, sources: list[dict[str, Any]], **merge: Any) -> dict[str, Any]:
    section = {"workers": 1, "sources": sources, "metric": "loss", "allow_unrelated": True, **merge}
    return {"task": f"{__name__}:Adapted", "merge": section, "state": str(state), "tracking": {"enabled": False}}


def merge_updates(spec: dict[str, Any]) -> Tensor:
    outcome = start(check(spec), open_pool=open_inline_pool)
    assert outcome.outcome == "done", outcome.reason
    assert ripieno.replay(outcome.run, state=spec["state"]).same
    return read_updates(ripieno.load(outcome.run, state=spec["state"]))


@pytest.mark.parametrize(
    "arguments", [{"lora_alpha": 20}, {"use_rslora": True}, {"alpha_pattern": {"3": 3}}, {"dropout": 0.5}], ids=str
)
def test_the_mean_of_adapters_is_the_mean_of_their_scaled_updates(tmp_path: Path, arguments: dict[str, Any]) -> None:
    first, one = save_adapter(tmp_path / "a.safetensors", 1, {})
    second, other = save_adapter(tmp_path / "b.safetensors", 2, arguments)
    torch.testing.assert_close(merge_updates(make_spec(tmp_path, [first, second], method="uniform")), (one + other) / 2)


def test_task_vectors_start_from_the_bases_scaled_update(tmp_path: Path) -> None:
    (base, first, second), (origin, one, other) = zip(
        *(save_adapter(tmp_path / f"{alpha}.safetensors", alpha, {"lora_alpha": alpha}) for alpha in (2, 8, 12)),
        strict=True,
    )
    method = {"task_arithmetic": {"alpha": 1}}
    spec = make_spec(tmp_path, [first, second], base=base, method=method, model={"lora_alpha": 4})
    torch.testing.assert_close(merge_updates(spec), one + other - origin)


def test_an_argument_that_changes_the_outputs_is_refused_except_in_an_ensemble(tmp_path: Path) -> None:
    sources = [save_adapter(tmp_path / f"{name}.safetensors", 1, {"activation": name})[0] for name in ("Tanh", "ReLU")]
    spec = make_spec(tmp_path, sources, method="uniform")
    with pytest.raises(SpecInvalid, match=r"merge\.sources\.1.*ReLU.*ensemble"):
        check(spec)
    unchecked = start(Spec.model_validate(spec), open_pool=open_inline_pool)
    assert (unchecked.outcome, "ReLU" in unchecked.reason) == ("failed", True)
    check(make_spec(tmp_path, sources, method="ensemble"))


def test_without_a_task_only_dropout_may_differ(tmp_path: Path) -> None:
    def check_without_task(**arguments: Any) -> None:
        sources = [save_adapter(tmp_path / f"{n}.safetensors", 1, own)[0] for n, own in enumerate([{}, arguments])]
        section = {"sources": sources, "method": "uniform"}
        check({"merge": section, "state": str(tmp_path), "tracking": {"enabled": False}})

    check_without_task(dropout=0.5)
    with pytest.raises(SpecInvalid, match=r"lora_alpha.*task"):
        check_without_task(lora_alpha=16)
