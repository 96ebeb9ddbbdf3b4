"""A mergekit configuration gives the result that its method defines, with weights, gradients and filters."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml
from safetensors.torch import save_file
from torch import Tensor

from ripieno.trainers.merging import get_method, open_source
from tests.support.merge_command import run_merge_command

LAYERS = 3
PARTS = [f"model.layers.{layer}.{part}.weight" for layer in range(LAYERS) for part in ("mlp", "attn")]
Models = dict[str, dict[str, Tensor]]


@pytest.fixture
def models(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Models:
    """A base and two fine-tunes, in folders of the working directory."""
    monkeypatch.chdir(tmp_path)
    generator = torch.Generator().manual_seed(1)
    start = {name: torch.randn(12, 10, generator=generator) for name in ("embed.weight", *PARTS)}
    made = {"base": start}
    for model in ("one", "two"):
        made[model] = {name: value + 0.1 * torch.randn(12, 10, generator=generator) for name, value in start.items()}
    for model, tensors in made.items():
        Path(model).mkdir()
        save_file(tensors, Path(model) / "model.safetensors")
    return made


def merged(given: dict[str, Any]) -> dict[str, Tensor]:
    Path("merge.yaml").write_text(yaml.safe_dump(given))
    assert run_merge_command(["merge.yaml", "--out", "out"]) == 0
    out = open_source("out", Path("out"))
    return {name: out.tensor(name) for name in out.headers}


def two(method: str, one: dict[str, Any], other: dict[str, Any], **more: Any) -> dict[str, Any]:
    models = [{"model": "one", "parameters": one}, {"model": "two", "parameters": other}]
    return {"merge_method": method, "models": models, "dtype": "float32", **more}


def test_linear_is_the_weighted_mean(models: Models) -> None:
    result = merged(two("linear", {"weight": 3}, {"weight": 1}))
    for name, tensor in result.items():
        torch.testing.assert_close(tensor, (3 * models["one"][name] + models["two"][name]) / 4)


def test_parameters_interpolate_across_layers_and_filters_select_tensors(models: Models) -> None:
    t = [{"filter": "mlp", "value": [0, 1]}, {"value": 0.25}]
    slices = [{"sources": [{"model": name, "layer_range": [0, LAYERS]} for name in ("one", "two")]}]
    result = merged({"merge_method": "slerp", "slices": slices, "base_model": "one", "parameters": {"t": t}})
    assert torch.equal(result["model.layers.0.mlp.weight"], models["one"]["model.layers.0.mlp.weight"])
    assert torch.equal(result["model.layers.2.mlp.weight"], models["two"]["model.layers.2.mlp.weight"])
    one, other = (models[name]["embed.weight"] for name in ("one", "two"))
    angle = torch.arccos((one * other).sum() / one.norm() / other.norm())
    expected = ((0.75 * angle).sin() * one + (0.25 * angle).sin() * other) / angle.sin()
    torch.testing.assert_close(result["embed.weight"], expected)


def test_task_arithmetic_normalizes_only_if_configured(models: Models) -> None:
    given = two("task_arithmetic", {"weight": 0.5}, {"weight": -0.2}, base_model="base", parameters={"lambda": 2})
    result = merged(given)
    for name, tensor in result.items():
        base, one, other = (models[model][name] for model in ("base", "one", "two"))
        torch.testing.assert_close(tensor, base + 2 * (0.5 * (one - base) - 0.2 * (other - base)))


def test_ties_trims_each_model_by_its_own_density_and_divides_by_the_weights_that_agree(models: Models) -> None:
    own = {"weight": 2, "density": 0.5}, {"weight": 1, "density": 0.25}
    result = merged(two("ties", *own, base_model="base"))
    for name, tensor in result.items():
        base = models["base"][name]
        kept = []
        for model, parameters in zip(("one", "two"), own, strict=True):
            change = models[model][name] - base
            least = change.abs().flatten().topk(round(parameters["density"] * change.numel())).values[-1]
            kept.append(torch.where(change.abs() >= least, parameters["weight"] * change, 0))
        changes, weights = torch.stack(kept), torch.tensor([2.0, 1.0]).view(2, 1, 1)
        agrees = changes * changes.sum(0).sign() > 0
        divisor = (weights * agrees).sum(0)
        torch.testing.assert_close(tensor, base + (changes * agrees).sum(0) / divisor.masked_fill(divisor == 0, 1))


@pytest.mark.parametrize("method", ["dare_linear", "dare_ties", "model_stock", "karcher"])
def test_the_remaining_methods_are_accepted(models: Models, method: str) -> None:
    own = {"weight": 0.5, "density": 0.5} if method.startswith("dare") else {}
    result = merged(two(method, own, own, **({} if method == "karcher" else {"base_model": "base"})))
    assert result.keys() == models["base"].keys()


@pytest.mark.parametrize(
    ("change", "clause"),
    [
        (
            {"merge_method": "dare-ties"},
            "merge_method 'dare-ties'",
        ),
        ({"modules": {}}, "unsupported key `modules`"),
        ({"merge_method": "ties"}, "ties needs a base_model"),
        ({"merge_method": "slerp"}, "parameter 't' has no value for embed.weight"),
        (
            {"parameters": {"wieght": 1}},
            "unknown parameter 'wieght'",
        ),
        ({"models": None, "slices": [{}, {}]}, "missing key `sources`"),
    ],
)
def test_errors_are_reported_before_anything_is_written(
    models: Models, capsys: pytest.CaptureFixture[str], change: dict[str, Any], clause: str
) -> None:
    own = {} if change.get("merge_method") == "slerp" else {"weight": 1}
    Path("merge.yaml").write_text(yaml.safe_dump({**two("linear", own, own), **change}))
    assert run_merge_command(["merge.yaml", "--out", "out"]) == 2
    assert f"merge.yaml: {clause}" in capsys.readouterr().err
    assert not Path("out").exists()


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (two("linear", {"weight": 1}, {"weight": -1}), "are 1, -1"),
        ({"merge_method": "linear", "models": [3]}, "models[0]"),
        (
            two("linear", {"weight": "much"}, {"weight": 1}),
            "'weight' is 'much' for embed.weight",
        ),
        (two("linear", {"weight": []}, {"weight": 1}), "'weight' has no value for embed.weight"),
        (two("ties", {"weight": 1, "density": 2}, {"weight": 1}, base_model="base"), "'density' is 2 for embed.weight"),
        (two("slerp", {}, {}, base_model="one", parameters={"t": 1.5}), "'t' is 1.5"),
        ({"merge_method": ["ties"], "models": []}, "merge_method"),
        ({"merge_method": "linear", "models": []}, "no models"),
        ({"merge_method": "karcher", "slices": {"sources": 3}}, "`slices`"),
        (
            {"merge_method": "karcher", "slices": [{"sources": [{"model": "one", "layer_range": [0, 4]}] * 2}]},
            "layer_range of one is [0, 4]",
        ),
    ],
)
def test_an_invalid_config_is_rejected_with_a_short_message(
    given: dict[str, Any], expected: str, models: Models, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("merge.yaml").write_text(yaml.safe_dump(given))
    assert run_merge_command(["merge.yaml", "--out", "out"]) == 2
    assert expected in capsys.readouterr().err
    assert not Path("out").exists()


def test_the_base_is_rejected_as_a_source(models: Models, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_merge_command(["ties", "--base", "base", "one", "./base", "--out", "out"]) == 2
    assert "source './base' is the base model itself" in capsys.readouterr().err
    assert not Path("out").exists()


def test_nuslerp_interpolates_weights_or_with_a_base_task_vectors(models: Models) -> None:
    options = {"t": 0.25}
    for base, method in ((None, get_method("slerp")), ("base", get_method("nuslerp"))):
        result = merged(two("nuslerp", {"weight": 3}, {"weight": 1}, **({"base_model": base} if base else {})))
        for name, tensor in result.items():
            expected = method(models["base"][name], [models["one"][name], models["two"][name]], options)
            torch.testing.assert_close(tensor, expected)
        shutil.rmtree("out")
