"""Finding the weights in checkpoints that other code has saved."""

import pickle
from argparse import Namespace
from collections import defaultdict, deque
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from torch import nn
from torch.jit._script import script as script_module  # torch 2.16 no longer exports it

from ripieno.orchestrator.runtime.models.model_reference_resolution import SourceMissing, find_models
from ripieno.trainers.merging.io.safe_unpickling import Placeholder, load_tensors_only
from ripieno.trainers.weights.wrapper_prefixes import match_wrapped_names

STATE = {"a.weight": torch.arange(12.0).view(3, 4)[1:].T, "b": torch.ones(2).bfloat16(), "count": torch.tensor(3)}
OTHER = {name: tensor + 1 for name, tensor in STATE.items()}
OPTIMIZER = {"state": {0: {"momentum_buffer": torch.ones(3)}}, "param_groups": [{"lr": 0.1}]}
EXTRAS = {"args": Namespace(out=Path("x")), "loss": np.float32(1), "mean": np.ones(2), "log": defaultdict(list, a=[1])}


class Settings(dict):
    pass


def dump(value, file):
    file.write_bytes(pickle.dumps(value))


SAVERS = [torch.save, partial(torch.save, pickle_protocol=4), dump]


def add_prefix(prefix, state=STATE):
    return {prefix + name: tensor for name, tensor in state.items()}


def assert_reads(path, expected=STATE, weights_in=None):
    source = find_models(str(path), path, for_merge=True, weights_in=weights_in)[0].open()
    torch.testing.assert_close({name: source.tensor(name) for name in source.headers}, expected, rtol=0, atol=0)


@pytest.mark.parametrize("save", SAVERS)
@pytest.mark.parametrize(
    "content",
    [
        STATE,
        (STATE, OPTIMIZER),
        {**STATE, "epoch": 3, "val.loss": 0.1},
        Settings(net=STATE, recent=deque([1.0, 2.0]), options=Settings(a=1)),
        {"net": STATE, "class_weights": torch.ones(2), "criterion": nn.CrossEntropyLoss(torch.ones(2))},
        {"epoch": 1, "net_state_dict": STATE, "optimizer_state_dict": OPTIMIZER},
        {"model": STATE, "rng": {"cpu": torch.get_rng_state()}, **EXTRAS},
        {"state_dict": STATE, "optimizer_states": [OPTIMIZER], "callbacks": {"best": {"a.ckpt": torch.tensor(0.1)}}},
        add_prefix("module._orig_mod."),
    ],
)
def test_the_only_state_dict_is_found(tmp_path, save, content):
    save(content, tmp_path / "checkpoint")
    save(OPTIMIZER, tmp_path / "optimizer.pt")
    (tmp_path / "notes.txt").write_text("text")
    assert_reads(tmp_path)


def test_the_format_of_old_torch_versions_is_read(tmp_path):
    torch.save(STATE, tmp_path / "old.pt", _use_new_zipfile_serialization=False)
    assert_reads(tmp_path / "old.pt")


def test_an_old_file_keeps_empty_and_shared_tensors_and_runs_no_code(tmp_path):
    shared = torch.arange(6.0)
    state = {"empty": torch.ones(0), "head": shared[:2], "tail": shared[2:], "flags": torch.tensor([True, False])}
    content = {"state_dict": state, "layer": nn.ReLU(), **EXTRAS}
    torch.save(content, tmp_path / "old.pt", _use_new_zipfile_serialization=False)
    loaded = load_tensors_only(tmp_path / "old.pt")
    torch.testing.assert_close(loaded["state_dict"], state, rtol=0, atol=0)
    assert isinstance(loaded["layer"], Placeholder)


@pytest.mark.parametrize("lost_bytes", [1, 3000])
def test_a_truncated_old_file_is_refused(tmp_path, lost_bytes):
    torch.save({"weight": torch.ones(1000)}, file := tmp_path / "old.pt", _use_new_zipfile_serialization=False)
    file.write_bytes(file.read_bytes()[:-lost_bytes])
    with pytest.raises(pickle.UnpicklingError):
        load_tensors_only(file)


def test_several_state_dicts_are_listed_and_chosen_by_name(tmp_path):
    torch.save({"model": STATE, "ema": OTHER}, tmp_path / "last.pt")
    torch.save({"state_dict": add_prefix("student.") | add_prefix("teacher.", OTHER)}, tmp_path / "both.ckpt")
    save_file({"b": OTHER["b"]}, tmp_path / "best.safetensors")
    for pattern in (None, "last.pt", "typo"):
        with pytest.raises(SourceMissing, match=r"weights_in.*last\.pt:model, last\.pt:ema"):
            assert_reads(tmp_path, weights_in=pattern)
    assert_reads(tmp_path, OTHER, "ema")
    assert_reads(tmp_path, STATE, "last.pt:model")
    assert_reads(tmp_path, OTHER, "state_dict.teacher")
    assert_reads(tmp_path, {"b": OTHER["b"]}, "best.*")
    assert_reads(tmp_path / "last.pt", STATE)
    assert_reads(tmp_path / "last.pt", OTHER, "ema")


def test_a_damaged_file_is_not_passed_over(tmp_path):
    torch.save(STATE, tmp_path / "first.pt")
    assert_reads(tmp_path)
    (tmp_path / "last.pt").write_bytes((tmp_path / "first.pt").read_bytes()[:100])
    for pattern in (None, "last.pt"):
        with pytest.raises(SourceMissing, match=r"last\.pt"):
            assert_reads(tmp_path, weights_in=pattern)


@pytest.mark.parametrize("save", SAVERS)
def test_no_code_of_a_checkpoint_runs(tmp_path, save):
    class Marker:
        def __reduce__(self):
            return Path.touch, (tmp_path / "marker",)

    save({"net": STATE, "marker": Marker()}, tmp_path / "checkpoint.pt")
    assert_reads(tmp_path)
    assert not (tmp_path / "marker").exists()
    save(nn.Linear(2, 2), tmp_path / "checkpoint.pt")
    with pytest.raises(SourceMissing, match="state_dict"):
        assert_reads(tmp_path)


def test_names_match_only_if_one_model_wraps_the_other():
    assert match_wrapped_names(["net.a", "net.b"], ["a", "b"]) == {"a": "net.a", "b": "net.b"}
    assert match_wrapped_names(["module.a"], ["net._orig_mod.a"]) == {"net._orig_mod.a": "module.a"}
    assert not match_wrapped_names(["net.a", "ema.a"], ["a"])
    assert not match_wrapped_names(["encoder.a"], ["decoder.a"])


@pytest.mark.parametrize("save", SAVERS)
@pytest.mark.parametrize("model", [nn.ModuleDict({"a": nn.Linear(2, 2)}), {**STATE, "_extra_state": {"a": 1}}])
def test_an_unreadable_model_is_not_passed_over(tmp_path, save, model):
    save({"model": model, "teacher": STATE}, tmp_path / "last.pt")
    for path in (tmp_path, tmp_path / "last.pt"):
        with pytest.raises(SourceMissing, match=r"last\.pt:model"):
            assert_reads(path)
        assert_reads(path, STATE, "teacher")


@pytest.mark.filterwarnings("ignore:.*torch.jit")
def test_torchscript_is_refused_by_name(tmp_path):
    script_module(nn.Linear(2, 2)).save(tmp_path / "last.pt")
    with pytest.raises(SourceMissing, match=r"(?i)cannot be read.*torchscript"):
        assert_reads(tmp_path)


def test_a_files_usual_key_applies_beside_other_objects(tmp_path):
    torch.save({"ema": OTHER, "state_dict": STATE, **EXTRAS}, tmp_path / "last.pt")
    assert_reads(tmp_path / "last.pt")
    assert find_models(str(tmp_path / "last.pt"), tmp_path)[0].extraction.passed_over == ("ema",)
    with pytest.raises(SourceMissing, match=r"last\.pt:ema") as refusal:
        find_models(str(tmp_path), tmp_path)
    assert "weights_in" not in str(refusal.value)


def test_a_choice_applies_in_a_deepspeed_folder(tmp_path):
    torch.save({"module": STATE, "ema": OTHER}, tmp_path / "mp_rank_00_model_states.pt")
    assert_reads(tmp_path, OTHER, "ema")
