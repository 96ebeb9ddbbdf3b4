"""The order of checkpoints that a shell pattern names."""

import json
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from structlog.testing import capture_logs

from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.spec import SpecInvalid
from ripieno.trainers.merging import open_source
from ripieno.trainers.merging.checkpoint_order import sort_by_step, undo_shell_order
from tests.support.merge_command import run_merge_command

STEPS = (50, 200, 1000)
BY_STEP = [f"step-{step}.safetensors" for step in STEPS]
BY_SHELL = sorted(BY_STEP)
START = torch.randn(16, 16, generator=torch.Generator().manual_seed(0))


@pytest.fixture
def checkpoints(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, step in zip(BY_STEP, STEPS, strict=True):
        save_file({"weight": START + step / 10_000}, name)


def read_step(folder):
    """Return the mean of the merged checkpoints' steps, with the weights that the merge gave them."""
    return pytest.approx(float((open_source("out", Path(folder)).tensor("weight") - START).mean()) * 10_000, abs=0.1)


@pytest.mark.parametrize(
    "names",
    [
        ["run2/checkpoint-90", "run2/checkpoint-100", "run2/checkpoint-1000"],
        ["loss=0.9-epoch=2.ckpt", "loss=0.35-epoch=9.ckpt", "loss=0.4-epoch=10.ckpt"],
        ["epoch=0-step=900", "epoch=0-step=1800", "epoch=1-step=2700"],
        ["epoch=0-step=900", "epoch=2-step=50", "epoch=10-step=50"],
        ["model_9.pt", "model_10.pt"],
        ["lr0.05", "lr0.1"],
    ],
)
def test_names_are_sorted_by_their_steps(names):
    assert sort_by_step(names[::-1]) == undo_shell_order(sorted(names)) == names


def test_only_a_series_in_a_shells_order_is_sorted():
    assert undo_shell_order(["z", "c-10", "c-9", "c-final"]) == ["z", "c-9", "c-10", "c-final"]
    assert undo_shell_order(["c-1000/m", "c-100/m", "c-20/m"]) == ["c-20/m", "c-100/m", "c-1000/m"]  # as in en_US
    for written in (["c-9", "c-10", "c-8"], ["c-10", "c-10", "c-9"]):
        assert undo_shell_order(written) == written


@pytest.mark.parametrize(
    ("words", "order", "step"),
    [
        (["lawa", "--option", "latest=2", *BY_SHELL], BY_STEP, 600),
        (["ema", "--option", "decay=0.5", *BY_SHELL], BY_STEP, 562.5),
        (["lawa", "--option", "latest=2", "--keep-order", *BY_SHELL], BY_SHELL, 125),
        (["linear", "--option", 'weight={"each": [1, 1, 2]}', "step-*"], BY_STEP, 562.5),
        (["linear", "--option", 'weight={"each": [1, 1, 2]}', "--keep-order", *BY_SHELL], BY_SHELL, 325),
    ],
)
def test_the_command_merges_in_the_order_that_it_prints(checkpoints, capsys, words, order, step):
    assert run_merge_command([*words, "--out", "out"]) == 0
    assert read_step("out") == step
    assert ", ".join(order) in "".join(capsys.readouterr())
    manifest = json.dumps(json.loads(Path("out/merge.json").read_text())["sources"])
    assert sorted(order, key=manifest.index) == order


def test_weights_by_position_are_not_applied_to_a_shells_order(checkpoints, capsys):
    assert run_merge_command(["linear", "--option", 'weight={"each": [1, 1, 2]}', *BY_SHELL, "--out", "out"]) == 2
    assert "--keep-order" in capsys.readouterr().err
    assert not Path("out").exists()


def test_a_spec_sorts_a_pattern_and_rejects_a_list_in_a_shells_order(checkpoints):
    def merge(sources):
        section = {"sources": sources, "method": {"lawa": {"latest": 1}}}
        with capture_logs() as logs:
            outcome = start(check({"merge": section, "tracking": {"enabled": False}}), open_pool=None)
        return read_step(outcome.folder / "model"), [log["event"] for log in logs if log["log_level"] == "warning"]

    assert merge(["step-*"]) == (1000, [])
    assert merge(BY_STEP) == (1000, [])
    with pytest.raises(SpecInvalid, match=r"merge\.sources.*lawa"):
        merge(BY_SHELL)
    with pytest.raises(SpecInvalid, match=r"epoch-\*.*matches no"):
        merge(["epoch-*"])


def test_a_merge_does_not_guess_among_a_files_state_dicts(checkpoints):
    for step in (1, 3):
        torch.save({"model": {"w": torch.zeros(2)}, "ema": {"w": torch.full((2,), float(step))}}, f"{step}.pt")
    section = {"sources": ["1.pt", "3.pt"], "method": "uniform", "allow_unrelated": True}
    with pytest.raises(SpecInvalid, match=r"weights_in.*model, ema"):
        check({"merge": section, "tracking": {"enabled": False}})
    outcome = start(check({"merge": section | {"weights_in": "ema"}, "tracking": {"enabled": False}}), open_pool=None)
    assert load_file(outcome.folder / "model/model.safetensors")["w"].tolist() == [2.0, 2.0]


def test_a_pattern_without_matches_is_named(checkpoints, capsys):
    assert run_merge_command(["ema", "epoch-*", "--out", "out"]) == 2
    assert "epoch-*" in capsys.readouterr().err
