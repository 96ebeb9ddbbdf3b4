"""Interrupted runs of release 06598dc continue as new runs; commands that need their decisions say why they cannot."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from ripieno.orchestrator.records.statistics.run_history import read_history
from ripieno.orchestrator.records.stored_run_reader import list_stage_folders, read_run
from ripieno.orchestrator.spec.top_level_schema import BEHAVIOR
from tests.compat.public_surface import invoke
from tests.compat.stored_releases import FIRST, Unpack, list_interrupted, read_json


def read_last_state(folder: Path) -> Any:
    return json.loads(max((folder / "snapshots").iterdir()).read_text())["state"]["strategy"]


def count_epochs(state: Any) -> float:
    return state["blocks"]["used"] / state["blocks"]["per_epoch"]


def read_files(folder: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


@pytest.mark.parametrize("name", [case for case in list_interrupted(FIRST) if case.values != ("chain-stopped",)])
def test_an_interrupted_run_continues_from_its_last_snapshot(unpack: Unpack, name: str) -> None:
    folder = unpack(FIRST, name) / name
    before, stored, state = read_run(folder).spec, read_files(folder), read_last_state(folder)
    outcome = read_json("resume", name)[-1]
    assert (outcome["outcome"], outcome["run"]) == ("done", f"{name}-continued")
    assert stored.items() <= read_files(folder).items()
    after = read_run(Path(outcome["folder"]))
    assert after.spec.behavior == BEHAVIOR
    if before.train:
        assert after.spec.train.epochs == pytest.approx(before.train.epochs - count_epochs(state))
    elif before.federate:
        state = state["versions"]
        assert after.spec.federate.rounds == before.federate.rounds - state["number"]
    else:
        assert after.spec.section == before.section
        return
    (snapshot,), (given,) = folder.glob(f"values/{state['weights']}.*"), after.files.kept.glob("*start*")
    start = torch.cat([load_file(given)[key].flatten() for key in ("0.weight", "0.bias", "2.weight", "2.bias")])
    assert torch.equal(start, load_file(snapshot)["parameters"])


@pytest.mark.parametrize("started", [True, False])
def test_a_chain_continues_after_its_finished_stages(unpack: Unpack, started: bool) -> None:
    state = unpack(FIRST, "chain-stopped")
    if not started:
        shutil.rmtree(state / "chain-stopped.2-search")
    assert read_json("resume", "chain-stopped")[-1]["outcome"] == "done"
    stages = [read_run(folder).spec for folder in list_stage_folders(state / "chain-stopped-continued")]
    assert [stage.verb for stage in stages] == ["search", "merge", "federate"]
    assert stages[0].search.start == "run:chain-stopped.1-train"


def test_resuming_again_starts_nothing(unpack: Unpack) -> None:
    state = unpack(FIRST, "train", "train-stopped")
    first = read_json("resume", "train-stopped")[-1]
    assert read_json("resume", "train-stopped") == [first]
    assert read_json("resume", "train")[-1]["run"] == "train"
    assert len(list(state.iterdir())) == 3


def test_damaged_weights_are_skipped_and_never_reinitialized(unpack: Unpack) -> None:
    folder = unpack(FIRST, "train-killed") / "train-killed"
    last = read_last_state(folder)
    (newest,) = folder.glob(f"values/{last['weights']}.*")
    newest.write_bytes(newest.read_bytes()[:-1] + b"?")
    assert read_json("resume", folder.name)[-1]["done"] > 4 - count_epochs(last)

    shutil.rmtree(folder.with_name("train-killed-continued"))
    shutil.rmtree(folder / "values")
    assert "snapshot" in invoke("resume", folder.name, status=2)


def test_a_report_has_the_loss_curve(unpack: Unpack) -> None:
    history = read_history(unpack(FIRST, "train") / "train").observer
    assert "loss" in history.curves
    assert len(history.connected) == 4


@pytest.mark.parametrize("command", ["replay", "show --why", "show --advice", "bundle"])
def test_commands_that_need_the_decisions_name_the_release(unpack: Unpack, command: str) -> None:
    unpack(FIRST, "train")
    assert FIRST in invoke(*command.split(), "train", status=2)
