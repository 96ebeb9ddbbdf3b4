"""The example that fine-tunes a model from the Hub."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
import yaml

import examples.fine_tuning
from ripieno import Split
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.replay.model_export import export
from tests.support.digits_runs import open_inline_pool

pytestmark = pytest.mark.integration


@pytest.mark.soak
@pytest.mark.usefixtures("hub")
def test_fine_tuning_lowers_the_loss_on_the_new_text(tmp_path: Path) -> None:
    from peft import PeftModel

    from examples.fine_tuning.task import BASE, AutoModelForCausalLM, Reference

    spec = yaml.safe_load((Path(examples.fine_tuning.__file__).parent / "train.yaml").read_text())
    spec |= {"state": str(tmp_path), "tracking": {"enabled": False}}
    spec["train"] |= {"epochs": 0.04, "evaluate_every": {"epochs": 1}}
    outcome = start(check(spec), open_pool=open_inline_pool)
    assert outcome.outcome == "done", outcome.reason
    export(outcome.run, tmp_path, tmp_path / "adapter")
    tuned = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(BASE), tmp_path / "adapter").eval()
    (text,) = Reference().data(Split.TEST)[:16]
    with torch.no_grad():
        after = tuned(text, labels=text).loss
        with tuned.disable_adapter():
            before = tuned(text, labels=text).loss
    assert after < before - 0.05
