"""Whole runs of zoo models under every verb: the saved model scores as reported, and the run equals its replay."""

from __future__ import annotations

from itertools import product
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.spec import Spec
from ripieno.trainers import Split, build_model
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.model_description import read_model_arguments
from ripieno.trainers.weights.model_file import load_model
from tests.support.digits_runs import StopAfter, make_virtual_opener, open_inline_pool
from tests.trainers.zoo import tasks
from tests.trainers.zoo.model_case import SAMPLES

pytestmark = pytest.mark.integration


FAULTS = Faults(crash=0.02, back_s=1.5, lost=0.002, lost_after_s=4.0, duplicate=0.1, slow=0.1)
OPTIMIZER = {"name": "adamw", "lr": 0.01, "weight_decay": 0.1}
CASES = ["Codebook", "Experts", "HeadOnly", "FrozenNorm", "PartialStateDict", "Quantized"]
FEW = ["ReassignedBuffers", "MergedInEval", "Counting"]
TRAIN = {"workers": 3, "batch_size": 4, "quorum": {"static": {"k": 2}}, "epochs": 2, "optimizer": OPTIMIZER}
LOCAL = {"epochs": 1, "batch_size": 4, "optimizer": {"name": "sgd", "lr": 0.01, "momentum": 0.9}}
FEDERATE = {"workers": 2, "clients": 3, "rounds": 2, "partition": "iid", "local": LOCAL, "proxy": {"samples": 9}}
VERBS: dict[str, dict[str, Any]] = {
    "train": {"train": TRAIN},
    "train with an average": {"train": {**TRAIN, "average": {"ema": {"decay": 0.9}}}},
    "local steps": {"train": {**TRAIN, "local_steps": 2}},
    "federate": {"federate": FEDERATE},
}
OFTEN = [("ReassignedBuffers", "train with an average"), ("Counting", "local steps"), ("MergedInEval", "federate")]


def make_spec(state: Path, task: str, verb: dict[str, Any]) -> Spec:
    common = {"task": f"tests.trainers.zoo.tasks:{task}", "state": str(state), "tracking": {"enabled": False}}
    return Spec.model_validate({**common, **verb})


def require_delivered(outcome: Outcome, task: str) -> None:
    """Assert that the reported metrics are those of the file, loaded into the user's own model."""
    assert outcome.outcome == "done", outcome.reason
    assert outcome.model_file is not None
    torch.manual_seed(99)
    instance: Any = getattr(tasks, task)()
    model = load_model(build_model(instance, read_model_arguments(outcome.model_file)), outcome.model_file).eval()
    with torch.no_grad():
        loss = instance.metrics(model, Context(instance, 0).batch(Split.TEST, torch.arange(SAMPLES)))["loss"]
    assert outcome.metrics["test_loss"] == pytest.approx(loss, rel=1e-6)
    again = replay(outcome.folder)
    assert again.same
    assert again.weights_sha256 == outcome.weights_sha256 != ""


@pytest.mark.parametrize(
    ("task", "verb"),
    [
        *((task, "train") for task in CASES),
        *OFTEN,
        *(pytest.param(*both, marks=pytest.mark.soak) for both in product(FEW, VERBS) if both not in OFTEN),
    ],
)
def test_a_run_saves_the_model_that_it_reports_and_equals_its_replay(tmp_path: Path, task: str, verb: str) -> None:
    outcome = start(make_spec(tmp_path, task, VERBS[verb]), open_pool=make_virtual_opener(FAULTS))
    require_delivered(outcome, task)


def test_a_stopped_run_resumes_with_its_buffers_and_unused_parameters(tmp_path: Path) -> None:
    for task in ("ReassignedBuffers", "Experts"):
        spec = make_spec(tmp_path / task, task, VERBS["train"])
        whole = start(spec, open_pool=make_virtual_opener())
        stop = StopAfter(9)
        stopped = start(spec, open_pool=make_virtual_opener(), observers=[stop], stop=stop, name="stopped")
        assert stopped.outcome == "interrupted"
        outcome = resume(stopped.folder, open_pool=make_virtual_opener())
        require_delivered(outcome, task)
        assert outcome.model_file is not None
        assert whole.model_file is not None
        assert load_file(outcome.model_file).keys() == load_file(whole.model_file).keys()


@pytest.mark.parametrize("rule", ["fedavg", "fedlaw", "fine_tuning", {"fedbuff": {"buffer": 2}}], ids=str)
def test_no_aggregation_rule_changes_frozen_parameters(tmp_path: Path, rule: Any) -> None:
    outcome = start(
        make_spec(tmp_path, "HeadOnly", {"federate": {**FEDERATE, "aggregation": rule}}), open_pool=open_inline_pool
    )
    require_delivered(outcome, "HeadOnly")
    assert outcome.model_file is not None
    torch.manual_seed(0)
    fresh, ours = tasks.HeadOnly().model().state_dict(), load_file(outcome.model_file)
    assert torch.equal(ours["0.weight"], fresh["0.weight"])
    assert not torch.equal(ours["2.weight"], fresh["2.weight"])


AUTOHAS = {"updates": 2, "steps": 3, "candidates": 2, "warm_up": 1}


@pytest.mark.parametrize(
    "method",
    ["random", "pbt", {"autohas": {**AUTOHAS, "weights": "kept"}}, {"autohas": {**AUTOHAS, "weights": "fresh"}}],
    ids=["random", "pbt", "autohas, kept", "autohas, fresh"],
)
def test_a_search_saves_frozen_parameters_with_the_trained_ones(tmp_path: Path, method: Any) -> None:
    """Each seed freezes different values; the file has those of the chosen trial."""
    space = {"optimizer.lr": {"log": [0.001, 0.1]}} if method == "pbt" else {"model.width": {"choice": [3, 5]}}
    search = {"workers": 2, "method": method, "space": space, "epochs": 2.0, "confirm": {"top": 2, "seeds": 2}}
    search |= {"metric": "loss"} if isinstance(method, dict) else {"metric": "loss", "trials": 4}
    outcome = start(make_spec(tmp_path, "Wide", {"search": search}), open_pool=open_inline_pool)
    require_delivered(outcome, "Wide")
