"""Robust weight signatures: patches that are added to models and removed again."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import assume, given
from hypothesis import strategies as st
from torch import Tensor

from ripieno.trainers import Tensors, encode, fingerprint
from ripieno.trainers.merging import open_source
from tests.support.merge_command import run_merge_command

DTYPES = [torch.float32, torch.float64, torch.bfloat16]


def saved(folder: Path, name: str, tensors: Tensors) -> str:
    path = folder / f"{name}.safetensors"
    path.write_bytes(b"".join(encode(tensors)))
    return str(path)


def tensors_of(path: str) -> dict[str, Tensor]:
    source = open_source(path, Path(path))
    return {name: source.tensor(name) for name in source.headers}


def run(*arguments: str, expected: int = 0) -> None:
    assert run_merge_command(list(arguments)) == expected


def drawn(seed: int, dtype: torch.dtype, shape: list[int]) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    """Return a model and a modified version of it."""
    draw = torch.Generator().manual_seed(seed)
    model = {name: torch.randn(shape, generator=draw) for name in ("0.weight", "2.weight", "2.running_mean")}
    other = {name: tensor + 0.1 * torch.randn(shape, generator=draw) for name, tensor in model.items()}
    return tuple({name: t.to(dtype) for name, t in one.items()} | {"steps": torch.tensor(3)} for one in (model, other))  # type: ignore[return-value]


@given(
    seed=st.integers(0, 2**32),
    dtype=st.sampled_from(DTYPES),
    shape=st.lists(st.integers(2, 9), min_size=1, max_size=3),
    alpha=st.sampled_from([1.0, 0.5, 2.0]),
)
def test_a_patch_adds_the_orthogonal_component_and_can_be_removed(
    tmp_path_factory: pytest.TempPathFactory, seed: int, dtype: torch.dtype, shape: list[int], alpha: float
) -> None:
    folder = tmp_path_factory.mktemp("signature")
    clean, robust = drawn(seed, dtype, shape)
    model, _ = drawn(seed + 1, dtype, shape)
    files = [saved(folder, name, t) for name, t in (("clean", clean), ("robust", robust), ("model", model))]
    patch, patched, restored = (str(folder / name) for name in ("patch", "patched", "restored"))
    run("signature", "--base", files[0], "--out", patch, files[1])
    run("task_arithmetic", "--base", files[2], "--option", f"alpha={alpha}", "--out", patched, patch)

    before, after = (t["0.weight"].double().numpy().reshape(-1) for t in (clean, robust))
    change = after - before
    across = change - before * (change @ before) / (before @ before)
    own, signature = model["0.weight"].double().numpy().reshape(-1), tensors_of(patched)
    step = torch.finfo(dtype).eps * 4 * max(1, alpha) * max(1.0, np.abs(own).max())
    np.testing.assert_allclose(signature["0.weight"].double().numpy().reshape(-1), own + alpha * across, atol=step)
    rest = [name for name in model if name != "0.weight"]
    assert fingerprint({name: signature[name] for name in rest}) == fingerprint({name: model[name] for name in rest})

    run("task_arithmetic", "--base", patched, "--option", f"alpha={-alpha}", "--out", restored, patch)
    again = tensors_of(restored)["0.weight"].double().numpy().reshape(-1)
    np.testing.assert_allclose(again, own, atol=2 * step)

    assume(fingerprint(signature) != fingerprint(model))  # of few numbers, each of them perhaps rounded back
    exact = str(folder / "exact")
    run("residual", "--base", patched, "--out", exact, files[2])
    assert fingerprint(tensors_of(exact)) == fingerprint(model)


def test_several_patches_are_added_at_once_and_layers_are_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    clean, noisy = drawn(1, torch.float32, [6, 5])
    _, blurred = drawn(1, torch.float32, [6, 5])
    blurred = {name: (t - 0.3 * noisy[name].sin() if t.is_floating_point() else t) for name, t in blurred.items()}
    base, *others = (saved(tmp_path, n, t) for n, t in (("clean", clean), ("noisy", noisy), ("blurred", blurred)))
    patches, singly = [], []
    for number, other in enumerate(others):
        patches.append(str(tmp_path / f"patch-{number}"))
        run("signature", "--base", base, "--option", 'layers=["2.*"]', "--out", patches[-1], other)
        assert "120 B for 2.weight\n" in capsys.readouterr().out
        singly.append(str(tmp_path / f"patched-{number}"))
        run("task_arithmetic", "--base", base, "--option", "alpha=1", "--out", singly[-1], patches[-1])
    both = str(tmp_path / "both")
    run("task_arithmetic", "--base", base, "--option", "alpha=1", "--out", both, *patches)
    one, other = (tensors_of(path)["2.weight"] for path in singly)
    torch.testing.assert_close(tensors_of(both)["2.weight"], one + other - clean["2.weight"])
    assert torch.equal(tensors_of(both)["0.weight"], clean["0.weight"])


def test_an_invalid_patch_is_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    clean, robust = drawn(1, torch.float32, [6, 5])
    base, model = saved(tmp_path, "clean", clean), saved(tmp_path, "robust", robust)
    patch, out = str(tmp_path / "patch"), str(tmp_path / "out")
    for layers, problem in (
        ('["9.*"]', "signature.layers: '9.*' matches no tensor"),
        ("0.weight", "signature.layers: '0.weight' is not a list"),
    ):
        run("signature", "--base", base, "--option", f"layers={layers}", "--out", patch, model, expected=2)
        assert problem in capsys.readouterr().err
    run("signature", "--base", base, "--out", patch, saved(tmp_path, "copy", clean), expected=2)
    assert "identical" in capsys.readouterr().err
    unnumbered = [saved(tmp_path, name, {"body": t["0.weight"]}) for name, t in (("a", clean), ("b", robust))]
    run("signature", "--base", unnumbered[0], "--out", patch, unnumbered[1], expected=2)
    assert "some of body" in capsys.readouterr().err
    broken = saved(tmp_path, "nan", {**robust, "0.weight": torch.full((6, 5), torch.nan)})
    run("signature", "--base", base, "--out", patch, broken, expected=2)
    assert "NaN" in capsys.readouterr().err
    assert not Path(patch).exists()

    run("signature", "--base", base, "--out", patch, model)
    run("uniform", "--out", out, patch, model, expected=2)
    assert "weight signature" in capsys.readouterr().err
    run("task_arithmetic", "--base", unnumbered[0], "--out", out, patch, expected=2)
    output = capsys.readouterr().err
    assert "'0.weight' of shape [6, 5]" in output
    assert not Path(out).exists()
