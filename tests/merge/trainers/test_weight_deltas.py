"""Residuals: lossless and low-rank storage of a model's difference from its base."""

from __future__ import annotations

import errno
import os
import signal
from pathlib import Path

import pytest
import torch
from hypothesis import assume, given
from hypothesis import strategies as st

from ripieno.trainers import Tensors, encode
from ripieno.trainers.merging import Source, open_source
from ripieno.trainers.merging.errors import OptionInvalid, SourceInvalid, SourceNonFinite
from ripieno.trainers.merging.io import weight_delta_writer
from ripieno.trainers.merging.io.weight_delta_writer import write_residual
from ripieno.trainers.tensors.safetensors_encoding import same_bits
from tests.support.merge_command import run_merge_command

DTYPES = [torch.float32, torch.bfloat16, torch.float16, torch.float64, torch.int64, torch.uint8]


def saved(path: Path, tensors: Tensors) -> Source:
    path.write_bytes(b"".join(encode(tensors)))
    return open_source(path.name, path)


def tuned(tmp_path: Path, rank: int = 3) -> tuple[Source, Source]:
    """Return a model with two matrices, a bias and a counter, and a base that differs by a low-rank delta."""
    draw = torch.Generator().manual_seed(1)
    base = {"a": torch.randn(60, 80, generator=draw), "b": torch.randn(40, 6, 9, generator=draw)}
    base |= {"bias": torch.randn(60, generator=draw), "steps": torch.tensor(3)}
    change = {name: torch.randn(len(t), rank, generator=draw) for name, t in base.items() if t.dim() > 1}
    model = {
        n: base[n] + (c @ torch.randn(rank, base[n][0].numel(), generator=draw)).view(base[n].shape)
        for n, c in change.items()
    }
    model |= {"bias": base["bias"] + 0.1, "steps": torch.tensor(9)}
    return saved(tmp_path / "model.safetensors", model), saved(tmp_path / "base.safetensors", base)


@given(seed=st.integers(0, 2**32), dtype=st.sampled_from(DTYPES), shape=st.lists(st.integers(0, 9), max_size=3))
def test_without_a_limit_a_residual_is_lossless(
    tmp_path_factory: pytest.TempPathFactory, seed: int, dtype: torch.dtype, shape: list[int]
) -> None:
    folder, draw = tmp_path_factory.mktemp("residual"), torch.Generator().manual_seed(seed)
    size = torch.empty(shape, dtype=dtype).nbytes
    raw = [torch.randint(256, (size,), generator=draw, dtype=torch.uint8).view(dtype).view(shape) for _ in range(2)]
    assume(not same_bits(*raw))
    base, model = (saved(folder / str(number), {"x": tensor, "y": raw[0]}) for number, tensor in enumerate(raw))
    packed = write_residual(model, base, folder / "out")
    again = open_source("again", folder / "out")
    assert (packed.kept, packed.exact) == (1, True)
    assert all(encode({"": again.tensor(name)}) == encode({"": model.tensor(name)}) for name in ("x", "y"))


def test_a_low_rank_delta_is_small_and_a_larger_budget_keeps_more(tmp_path: Path) -> None:
    model, base = tuned(tmp_path)
    wrong, kept = list[float](), list[float]()
    for share in (0.06, 0.09, 0.2):
        folder = tmp_path / str(share)
        packed = write_residual(model, base, folder, share)
        assert packed.bytes <= share * packed.model_bytes
        again, names = open_source("again", folder), ("a", "b")
        left = sum(float((again.tensor(name) - model.tensor(name)).square().sum()) for name in names)
        wrong.append(left / sum(float((base.tensor(name) - model.tensor(name)).square().sum()) for name in names))
        kept.append(packed.kept)
        assert all(torch.equal(again.tensor(name), model.tensor(name)) for name in ("bias", "steps"))
    assert wrong == pytest.approx([1 - share for share in kept], abs=1e-3)
    assert kept == sorted(kept)
    assert kept[-1] > 0.9999


def test_a_delta_that_fits_the_budget_is_restored_exactly(tmp_path: Path) -> None:
    model, base = tuned(tmp_path)
    adapted = saved(
        tmp_path / "adapted", {name: (model if name == "b" else base).tensor(name) for name in base.headers}
    )
    packed = write_residual(adapted, base, tmp_path / "out", 0.4)
    assert packed.exact
    assert packed.bytes == (tmp_path / "out" / "residual.safetensors").stat().st_size <= 0.4 * packed.model_bytes
    assert same_bits(open_source("again", tmp_path / "out").tensor("b"), model.tensor("b"))


def test_a_residual_finds_its_base_after_a_move(tmp_path: Path) -> None:
    (tmp_path / "before").mkdir()
    write_residual(*tuned(tmp_path / "before"), tmp_path / "before" / "out")
    after = (tmp_path / "before").rename(tmp_path / "after")
    model = open_source("model", after / "model.safetensors")
    assert same_bits(open_source("again", after / "out", base=model).tensor("a"), model.tensor("a"))
    base = open_source("base", (after / "base.safetensors").rename(tmp_path / "elsewhere"))
    assert same_bits(open_source("again", after / "out", base=base).tensor("a"), model.tensor("a"))


@pytest.mark.parametrize("exists", [False, True])
def test_a_writer_that_fails_midway_leaves_the_folder_as_it_was(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, exists: bool
) -> None:
    def fill_disk(*_: object) -> None:
        raise OSError(errno.ENOSPC, "full")

    model, base = tuned(tmp_path)
    if exists:
        (tmp_path / "out").mkdir()
        (tmp_path / "out" / "notes.txt").touch()
    before = sorted(tmp_path.rglob("*"))
    monkeypatch.setattr(weight_delta_writer, "copy_config_files", fill_disk)
    with pytest.raises(OSError, match="full"):
        write_residual(model, base, tmp_path / "out")
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_writer_that_is_killed_midway_shows_no_files_and_can_be_repeated(tmp_path: Path, exists: bool) -> None:
    model, base = tuned(tmp_path)
    out = tmp_path / "out"
    if exists:
        out.mkdir()
    if not (child := os.fork()):
        try:
            vars(weight_delta_writer)["copy_config_files"] = lambda *_: signal.raise_signal(signal.SIGKILL)
            write_residual(model, base, out)
        finally:
            os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL
    assert any(tmp_path.rglob("residual.safetensors"))
    assert out.exists() == exists
    assert not any(out.glob("[!.]*"))
    assert run_merge_command(["residual", "--out", str(out), "--base", str(base.files[0]), str(model.files[0])]) == 0
    assert same_bits(open_source("again", out).tensor("a"), model.tensor("a"))
    assert not any(tmp_path.rglob(".*"))


def test_a_residual_can_be_written_into_the_working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    model, base = tuned(tmp_path)
    (tmp_path / "out").mkdir()
    monkeypatch.chdir(tmp_path / "out")
    write_residual(model, base, Path())
    assert same_bits(open_source("again", Path()).tensor("a"), model.tensor("a"))


def test_invalid_residuals_are_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    model, base = tuned(tmp_path)
    out = tmp_path / "out"
    with pytest.raises(OptionInvalid, match=r"residual.share: .*0.001 .* at least 0.0\d+"):
        write_residual(model, base, tmp_path, 0.001)
    broken = {name: torch.full_like(base.tensor(name), torch.nan) for name in ("a", "b", "bias")}
    with pytest.raises(SourceNonFinite):
        write_residual(saved(tmp_path / "nan", {**broken, "steps": torch.tensor(3)}), base, out, 0.5)
    assert not out.exists()
    assert run_merge_command(["residual", "--out", str(out), str(model.files[0])]) == 2
    assert "residual needs a base" in capsys.readouterr().err
    assert run_merge_command(["residual", "--out", str(out), "--base", str(base.files[0]), str(model.files[0])]) == 0
    assert "lossless" in capsys.readouterr().out
    saved(base.files[0], {name: base.tensor(name) + 1 for name in base.headers})
    with pytest.raises(SourceInvalid, match=r"different base.*'a'"):
        open_source("again", out).tensor("a")
    (out / "residual.json").write_text("{}")
    with pytest.raises(SourceInvalid, match=r"residual\.json cannot be read .*`base`"):
        open_source("again", out)
