"""AutoHAS searches from spec to model on in-process pools: their outputs and their replay."""

from __future__ import annotations

from math import nan
from pathlib import Path
from typing import Any, cast

import pyarrow as pa
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from ripieno import Split, Weighted
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.spec import Spec
from ripieno.trainers.weights.model_description import read_model_arguments
from tests.support.digits_runs import make_virtual_opener, open_inline_pool
from tests.support.digits_task import Digits
from tests.support.soak_marks import soak_only

pytestmark = pytest.mark.integration


FAULTS = Faults(crash=0.02, back_s=1.5, lost=0.002, lost_after_s=4.0, duplicate=0.1, slow=0.1)
BOTH = {"model.width": {"choice": [8, 32]}, "optimizer.lr": {"log": [0.05, 1.0]}}


def searched(state: Path, space: Any = BOTH, **options: Any) -> Spec:
    """Return an untracked spec for eight updates on the digits with four workers and these method options."""
    return Spec.model_validate(
        {
            "task": "tests.support.digits_task:Digits",
            "search": {
                "workers": 4,
                "epochs": 3,
                "space": space,
                "method": {"autohas": {"updates": 8, "steps": 10, **options}},
                "optimizer": {"name": "sgd", "lr": 0.1},
                "confirm": {"top": 2, "seeds": 2},
                "keep": 3,
            },
            "state": str(state),
            "tracking": {"enabled": False},
        }
    )


class RareClass(Digits):
    """Only the last validation sample is of class 9. Without it, one metric is missing and the other is NaN."""

    def data(self, split: Split) -> TensorDataset:
        inputs, labels = cast(TensorDataset, super().data(split)).tensors
        return TensorDataset(inputs, torch.cat([labels[:-1] % 9, torch.tensor([9])]))

    def metrics(self, model: nn.Module, batch: Any) -> dict[str, Any]:
        if rare := int((batch[1] == 9).sum()):
            return dict.fromkeys(("rare_recall", "rare_auc"), Weighted(0.5, rare))
        return {"rare_auc": nan}


CASES: dict[str, dict[str, Any]] = {
    "fresh": {},
    "fresh, two of four": {"quorum": {"static": {"k": 2}}},
    "young, as many as pay": {"weights": "young", "quorum": "rate", "late": False},
    "kept": {"space": {"model.width": {"choice": [8, 16, 32]}}},
}


@pytest.mark.parametrize("case", ["fresh, two of four", "kept", *soak_only("fresh", "young, as many as pay")])
def test_a_search_with_faults_yields_a_model_and_equals_its_replay(tmp_path: Path, case: str) -> None:
    outcome = start(searched(tmp_path, **CASES[case]), open_pool=make_virtual_opener(FAULTS))
    assert outcome.metrics["test_accuracy"] > 0.5
    assert replay(outcome.folder).same


@pytest.mark.parametrize(("metric", "late"), [("rare_recall", True), ("rare_recall", False), ("rare_auc", True)])
def test_validation_samples_are_added_until_they_yield_the_metric(tmp_path: Path, metric: str, late: bool) -> None:
    spec = searched(tmp_path, updates=3, validation_samples=16, late=late, quorum={"static": {"k": 2}}).model_dump()
    spec["search"] |= {"metric": metric, "epochs": 0.2, "confirm": {"top": 1, "seeds": 2}, "keep": 1}
    outcome = start(Spec.model_validate(spec | {"task": f"{__name__}:RareClass"}), open_pool=make_virtual_opener())
    policy = pa.ipc.open_file(pa.memory_map(str(outcome.folder / "results" / "policy.arrow"))).read_all()
    assert (outcome.outcome, policy["update"].to_pylist()) == ("done", [1, 2, 3])
    assert min(policy["reward"].to_pylist()) == 0.5
    assert "validation_samples" in dict(outcome.rows)["validation"]
    assert replay(outcome.folder).same


def test_an_in_process_search_writes_tables_plots_and_models(tmp_path: Path) -> None:
    outcome = start(searched(tmp_path, cost={"flops": 5000}), open_pool=open_inline_pool)
    table = pa.ipc.open_file(pa.memory_map(str(outcome.folder / "results" / "trials.arrow"))).read_all()
    assert table.num_rows == 4
    assert sorted(rank for rank in table["rank"].to_pylist() if rank) == [1, 2, 3]
    policy = pa.ipc.open_file(pa.memory_map(str(outcome.folder / "results" / "policy.arrow"))).read_all()
    assert policy["update"].to_pylist() == list(range(1, 9))
    assert all(0 < confidence < 1 for confidence in policy["confidence"].to_pylist())
    for plot in ("trials.png", "policy.png"):
        assert (outcome.folder / "results" / plot).read_bytes().startswith(b"\x89PNG")
    models = sorted((outcome.folder / "models").iterdir())
    assert [file.name[:3] for file in models] == ["01-", "02-", "03-"]
    width = read_model_arguments(models[0])["width"]
    assert width in (8, 32)
    assert ("", f"flops {2 * width * (64 + 10):,}, target 5,000") in outcome.rows
    assert outcome.metrics["validation_accuracy"] > 0.5
