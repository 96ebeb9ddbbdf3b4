"""Loading and exporting a run's model."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

import ripieno
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.replay.model_export import NotExported, export
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.tracking import flavor_selection
from tests.support.digits_runs import digits_spec, open_inline_pool
from tests.support.model_routes import write_logged

pytestmark = pytest.mark.integration


def test_adapters_are_federated_open_on_their_base_and_are_merged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    from tests.trainers.zoo.language_models import gpt2

    base = tmp_path / "base"
    gpt2().save_pretrained(base)
    monkeypatch.setenv("BASE", str(base))
    spec: dict[str, Any] = {
        "task": "tests.support.adapter_task:Adapted",
        "federate": {
            "workers": 2,
            "clients": 4,
            "rounds": 2,
            "partition": "iid",
            "proxy": {"samples": 8},
            "local": {"epochs": 1, "batch_size": 8, "optimizer": {"name": "adamw", "lr": 0.05}},
        },
        "state": str(tmp_path / "runs"),
        "tracking": {"enabled": False},
    }
    outcome = start(Spec.model_validate(spec), open_pool=open_inline_pool, name="one")
    assert outcome.outcome == "done", outcome.reason
    trained = ripieno.load(outcome.run, state=tmp_path / "runs")
    export(outcome.run, tmp_path / "runs", tmp_path / "adapter")
    opened = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(base), tmp_path / "adapter").eval()
    text = torch.arange(8)[None]
    with torch.no_grad():
        assert torch.equal(opened(text).logits, trained(text).logits)
        assert not torch.equal(
            opened.get_base_model()(text).logits, AutoModelForCausalLM.from_pretrained(base)(text).logits
        )
    with monkeypatch.context() as patch:  # enough memory for the adapter, but not for its base
        machine = SimpleNamespace(memory_bytes=4 * outcome.model_file.stat().st_size)
        patch.setattr(flavor_selection, "measure_machine", lambda: machine)
        with pytest.raises(MemoryError):
            write_logged(outcome)
    spec["federate"]["local"]["batch_size"] = 4
    assert start(Spec.model_validate(spec), open_pool=open_inline_pool, name="other").outcome == "done"
    del spec["federate"]
    spec["merge"] = {"workers": 1, "sources": ["run:one", "run:other"], "method": "uniform", "metric": "loss"}
    merged = start(check(spec), open_pool=open_inline_pool)
    assert merged.outcome == "done", merged.reason
    losses = [
        ripieno.load(run, state=tmp_path / "runs")(text, labels=text).loss for run in ("one", "other", merged.run)
    ]
    assert min(losses[:2]) - 0.01 < losses[2] < max(losses[:2]) + 0.01
    assert sum(file.stat().st_size for file in (tmp_path / "adapter").iterdir()) < 20_000, (
        "the adapter folder excludes the base weights"
    )


def test_a_model_without_a_save_method_reports_the_path_of_its_weights(tmp_path: Path) -> None:
    outcome = start(digits_spec(tmp_path, epochs=0.1), open_pool=open_inline_pool)
    with pytest.raises(NotExported, match=r"no save_pretrained.*model\.safetensors"):
        export(outcome.run, tmp_path, tmp_path / "new")
    assert not (tmp_path / "new").exists()
    with pytest.raises(NotExported, match="already exists"):
        export(outcome.run, tmp_path, tmp_path)
