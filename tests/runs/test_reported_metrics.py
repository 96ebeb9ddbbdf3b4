"""Every reported metric is what the saved model scores, for every verb and option."""

from __future__ import annotations

from collections.abc import Mapping
from io import StringIO
from math import nan
from pathlib import Path
from typing import Any

import pytest
import torch
from rich.console import Console
from safetensors.torch import load_model
from torch import nn
from torch.nn import functional

from ripieno.orchestrator.cli.run_output_formatting import render_outcome
from ripieno.orchestrator.records.statistics.run_history import read_history
from ripieno.orchestrator.records.statistics.time_saved import estimate_time_saved
from ripieno.orchestrator.records.stored_run_reader import read_run
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.lifecycle.multi_stage_run import run_chain
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.replay.journal_replay import replay_actions
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.text_formatting import format_progress
from ripieno.trainers import Split, build_model
from ripieno.trainers.data.proxy_sampling import reserve_proxy
from ripieno.trainers.weights.model_description import read_description, read_model_arguments
from tests.runs.test_chain import Stages
from tests.support.digits_runs import StopAfter, open_inline_pool
from tests.support.digits_task import Digits
from tests.support.soak_marks import soak_only

pytestmark = pytest.mark.integration

TRAIN: dict[str, Any] = {"workers": 2, "batch_size": 50, "epochs": 2, "optimizer": {"name": "sgd", "lr": 0.3}}
WILD = {"optimizer": {"name": "sgd", "lr": 3.0, "momentum": 0.9}, "epochs": 9, "evaluate_every": {"rounds": 3}}
FEDERATE: dict[str, Any] = {"workers": 2, "clients": 3, "rounds": 3, "local": {"batch_size": 100}}
SEARCH: dict[str, Any] = {
    "workers": 2,
    "space": {"optimizer.lr": {"log": [0.01, 1.0]}, "model.width": {"choice": [4, 16]}},
    "trials": 3,
    "epochs": 0.5,
    "batch_size": 50,
    "method": "random",
    "confirm": {"top": 2},
}
TRIES = {"autohas": {"updates": 2, "steps": 3, "validation_samples": 50}}
MERGE: dict[str, Any] = {"workers": 2, "parents": {"count": 3, "start_epochs": 0.5, "epochs": 0.2}}
SPECS: Mapping[str, dict[str, Any]] = {
    "train": {"train": TRAIN},
    "train, too short for an evaluation": {"train": {**TRAIN, "epochs": 0.1}},
    "train, ema": {"train": {**TRAIN, "average": {"ema": {"decay": 0.9}}}},
    "train, lawa": {"train": {**TRAIN, "average": {"lawa": {"checkpoints": 3, "every": {"rounds": 5}}}}},
    "train, stopped early": {"train": {**TRAIN, **WILD, "early_stopping": {"patience": 4}}},
    "train, stopped early by loss": {"train": {**TRAIN, **WILD, "early_stopping": {"metric": "loss", "patience": 4}}},
    "train, the best in a file": {"train": {**TRAIN, **WILD, "epochs": 1, "checkpoints": {"best": {}}}},
    "train, local steps": {"train": {**TRAIN, "local_steps": 3}},
    "federate": {"federate": FEDERATE},
    "federate, seldom evaluated": {"federate": {**FEDERATE, "evaluate_every": {"rounds": 2}}},
    "federate, fedbuff": {"federate": {**FEDERATE, "aggregation": {"fedbuff": {"buffer": 2}}}},
    "search": {"search": SEARCH},
    "search, not confirmed": {"search": {**SEARCH, "confirm": None}},
    "search on few samples, by loss": {"search": {**SEARCH, "metric": "loss", "validation_samples": 30}},
    "search, pbt": {
        "search": {**SEARCH, "method": "pbt", "space": {"optimizer.lr": {"log": [0.01, 9.0]}}, "trials": 4}
    },
    "search, autohas": {"search": {**SEARCH, "method": TRIES}},
    "merge": {"merge": {**MERGE, "method": ["uniform", "task_arithmetic"], "metric": "loss"}},
    "merge, greedy soup": {"merge": MERGE},
    "merge, ensemble": {"merge": {**MERGE, "method": "ensemble"}},
}
SELDOM = (
    "train, lawa",
    "train, stopped early by loss",
    "federate, seldom evaluated",
    "search, not confirmed",
    "search on few samples, by loss",
    "search, pbt",
    "merge, greedy soup",
)


def make_spec(name: str, state: Path) -> Spec:
    common = {"task": "tests.support.digits_task:Digits", "state": str(state), "tracking": {"enabled": False}}
    return check({**common, **SPECS[name]})


def scores(file: Path) -> dict[str, float]:
    """Return a model file's metrics on the validation and test data outside a proxy set, by plain PyTorch."""
    task, metrics = Digits(), dict[str, float]()
    model = build_model(task, read_model_arguments(file))
    load_model(model, file)
    model.eval()
    for split in (Split.VALIDATION, Split.TEST):
        x, y = task.data(split).tensors  # type: ignore[attr-defined]
        if split is Split.VALIDATION and (proxy_samples := read_description(file).splits[1]):
            is_scored = ~torch.isin(torch.arange(len(y)), reserve_proxy(y, proxy_samples, 0)[1])
            x, y = x[is_scored], y[is_scored]
        with torch.no_grad():
            outputs = model(x)
        metrics[f"{split}_accuracy"] = float((outputs.argmax(1) == y).double().mean())
        metrics[f"{split}_loss"] = float(functional.cross_entropy(outputs.double(), y))
    return metrics


def require_metrics_of_saved_model(outcome: Outcome) -> None:
    assert outcome.outcome == "done", outcome.reason
    assert outcome.model_file is not None
    scored = dict(outcome.metrics)
    if "training loss" in dict(outcome.rows):  # the last round's, which the first release had among the metrics
        assert dict(outcome.rows)["training loss"].startswith(f"{scored.pop('loss'):.4g} ")
    assert scored == pytest.approx(scores(outcome.model_file), rel=1e-5)
    assert load_outcome(outcome.folder) == outcome


@pytest.mark.parametrize("name", [*(name for name in SPECS if name not in SELDOM), *soak_only(*SELDOM)])
@pytest.mark.usefixtures("accepts_chance")
def test_reported_metrics_are_those_of_the_saved_model(tmp_path: Path, name: str) -> None:
    spec = make_spec(name, tmp_path)
    outcome = start(spec, open_pool=open_inline_pool)
    require_metrics_of_saved_model(outcome)
    journalled = read_history(outcome.folder).observer.summary
    assert (outcome.rounds, outcome.elapsed_s, outcome.time_saved) == (
        journalled.rounds,
        journalled.elapsed_s,
        spec.train and estimate_time_saved(spec, journalled.full_quorum),
    )
    assert (outcome.workers, outcome.faults) == (journalled.workers, journalled.faults)
    assert (outcome.goodput, outcome.useful_time) == (journalled.goodput, journalled.useful_time)


@pytest.mark.parametrize(
    "name", ["train, stopped early", "search", *soak_only("federate, fedbuff", "merge, greedy soup")]
)
def test_reported_metrics_match_after_a_stop_and_resume(tmp_path: Path, name: str) -> None:
    whole = start(make_spec(name, tmp_path), open_pool=open_inline_pool, name="whole")
    stop = StopAfter(6)
    stopped = start(make_spec(name, tmp_path), open_pool=open_inline_pool, observers=[stop], stop=stop)
    assert stopped.outcome == "interrupted"
    resumed = resume(stopped.folder, open_pool=open_inline_pool)
    require_metrics_of_saved_model(resumed)
    assert resumed.metrics.keys() == whole.metrics.keys()


def test_an_early_stop_is_reported_with_the_model_that_was_kept(tmp_path: Path) -> None:
    outcome = start(make_spec("train, stopped early", tmp_path), open_pool=open_inline_pool)
    read = read_run(outcome.folder)
    history = [
        (row.step, row.metrics["validation_accuracy"])
        for _, actions in replay_actions(build_core(read.spec), read.journal.records(), read.started.code)
        for row in actions.rows
        if "validation_accuracy" in row.metrics and not any(name.startswith("test_") for name in row.metrics)
    ]
    step, value = max(history, key=lambda seen: (seen[1], -seen[0]))
    assert len([seen for seen in history if seen[0] > step]) == 4  # its patience
    rows = dict(outcome.rows)
    assert ("accuracy" in rows["stopped early"], " 4 " in rows["stopped early"]) == (True, True)
    assert f"after step {step:,}," in rows["kept"]
    assert outcome.tags["ripieno.kept_step"] == str(step)
    assert outcome.tags["ripieno.stopped_early"] == "true"
    assert outcome.metrics["validation_accuracy"] == value
    printed = StringIO()
    Console(file=printed, width=200).print(render_outcome(outcome))
    assert format_progress(outcome.done, 9, "epochs") in printed.getvalue()
    whole = start(make_spec("train", tmp_path), open_pool=open_inline_pool)
    assert "stopped early" not in dict(whole.rows)


class NanMetric(Digits):
    """Has a metric that is always NaN."""

    def metrics(self, model: nn.Module, batch: Any) -> Mapping[str, Any]:
        return {**super().metrics(model, batch), "auc": nan}


def test_an_early_stop_on_an_always_nan_metric_is_reported(tmp_path: Path) -> None:
    stopping = {**TRAIN, "epochs": 9, "evaluate_every": {"rounds": 3}, "early_stopping": {"metric": "auc"}}
    spec = make_spec("train", tmp_path).model_dump(mode="json")
    outcome = start(check({**spec, "task": f"{__name__}:NanMetric", "train": stopping}), open_pool=open_inline_pool)
    assert outcome.done < 9
    assert outcome.tags["ripieno.stopped_early"] == "true"
    assert f"after step {outcome.rounds}," in dict(outcome.rows)["kept"]


def test_reported_metrics_match_for_a_chain(tmp_path: Path) -> None:
    """A chain reports the metrics of its last stage's model."""
    spec = make_spec("search", tmp_path).model_dump(mode="json")
    del spec["search"]["space"]["model.width"]
    chain = check({**spec, "then": [{"merge": {"workers": 2, "method": "ensemble"}}]})
    require_metrics_of_saved_model(run_chain(chain, do=Stages(10**9).execute))
