"""The privacy loss of a model follows its weights through files, copies, merges and further training."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest
from safetensors.torch import load_file, save_file

from ripieno.orchestrator.federate.privacy_report import report_client_privacy, report_sample_privacy_bound
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.spec import Spec
from ripieno.trainers.training.privacy_accounting import compute_epsilon
from tests.support.digits_runs import open_inline_pool
from tests.support.merge_command import run_merge_command

pytestmark = pytest.mark.integration

PRIVATE = {"privacy": {"noise_multiplier": 2.0}}
DP_SGD = {"local": {"batch_size": 150, "privacy": {"noise_multiplier": 2.0}}}


def make_spec(state: Path, **sections: Any) -> Spec:
    common = {"task": "tests.support.digits_task:Digits", "state": str(state), "tracking": {"enabled": False}}
    return Spec.model_validate(common | sections)


def federate(state: Path, **settings: Any) -> Spec:
    common = {"workers": 1, "clients": 4, "rounds": 1, "partition": "iid", "aggregation": "fedavg"}
    return make_spec(state, federate=common | settings)


@pytest.fixture(scope="module")
def state(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Runs of one round each: `left` and `right` continue `first`, and their descendants are named for the verb."""
    root = tmp_path_factory.mktemp("privacy")
    state, merge = root / "runs", {"sources": ["run:left", "run:right"], "method": "uniform", "allow_unrelated": True}
    for name, spec in {
        "first": federate(state, **PRIVATE),
        "left": federate(state, start="run:first", **PRIVATE),
        "right": federate(state, start=str(state / "first/model.safetensors"), **PRIVATE),
        "merged": make_spec(state, merge={**merge, "workers": 1}),
        "plain": federate(state, start="run:first"),
        "sgd": federate(state, **DP_SGD),
        "old": federate(state, start="run:first", **PRIVATE),
    }.items():
        assert start(spec, open_pool=open_inline_pool, name=name).outcome == "done"
    left, right, old = (state / name / "model.safetensors" for name in ("left", "right", "old"))
    assert run_merge_command(["uniform", "--allow-unrelated", "--out", str(root / "soup"), str(left), str(right)]) == 0
    for name in ("merged", "sgd"):
        shutil.copy(state / name / "model.safetensors", root / f"{name}.safetensors")
    save_file(load_file(old), root / "foreign.safetensors")
    shutil.copy(root / "foreign.safetensors", old)  # without a record, as earlier releases wrote it
    return state


@pytest.mark.parametrize(
    ("source", "earlier_rounds", "uncounted"),
    [
        ("run:first", 1, ""),
        ("runs/first/model.safetensors", 1, ""),
        ("run:right", 2, ""),
        ("run:merged", 3, ""),
        ("merged.safetensors", 3, ""),
        ("soup", 3, ""),
        ("runs/old/model.safetensors", 2, ""),
        ("run:plain", 1, "run:plain"),
        ("foreign.safetensors", 0, "foreign.safetensors"),
    ],
)
def test_client_level_epsilon_counts_each_ancestor_once(
    state: Path, monkeypatch: pytest.MonkeyPatch, source: str, earlier_rounds: int, uncounted: str
) -> None:
    monkeypatch.chdir(state.parent)
    ((_, line),) = report_client_privacy(federate(state, start=source, **PRIVATE))
    assert line.split()[1] == f"{compute_epsilon(1.0, earlier_rounds + 1, 2.0, 1e-5):.3g}"
    assert ("not counted" in line) == bool(uncounted)
    assert uncounted in line.partition("not counted")[2]


def test_sample_level_epsilon_follows_a_copied_file(state: Path) -> None:
    by_file = federate(state, start=str(state.parent / "sgd.safetensors"), **DP_SGD)
    lines = [
        report_sample_privacy_bound(spec, 300)[0][1]
        for spec in (by_file, federate(state, start="run:sgd", **DP_SGD), federate(state, **DP_SGD))
    ]
    assert lines[0] == lines[1]
    assert float(lines[0].split()[3]) > float(lines[2].split()[3])
    assert "not counted" not in lines[0]
