"""The worker operations of a merge: candidates, predictions and ensembles."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import Any

import pytest
import torch
from torch.nn.functional import one_hot

from ripieno.testing.example_tasks import Digits, Training, build_batch_norm_mlp
from ripieno.trainers import Context, Split, Tensors, build_model, decode, encode, fingerprint, run_kind, unflatten
from ripieno.trainers.errors import WeightsMismatch
from ripieno.trainers.merging import METHODS
from ripieno.trainers.merging.ensembles.ensemble import Ensemble
from ripieno.trainers.merging.errors import MethodNeeds, OptionInvalid
from ripieno.trainers.models.reserved_kwarg_names import MEMBERS
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

CONTEXT = Context(Digits(), 3)


def read_only(value: Tensors) -> Tensors:
    return decode(b"".join(encode(value)))


@cache
def parents(architecture: str, count: int) -> tuple[Tensors, list[Tensors]]:
    """Return a base and models fine-tuned from it for a few steps, each on different data."""
    base = Training(architecture)
    for step in range(8):
        base.step(0, step)
    children = []
    for child in range(count):
        training = Training(architecture)
        training.weights, training.state = base.weights, base.state
        for step in range(5):
            training.step(child + 1, step)
        children.append(read_only(training.weights))
    return read_only(base.weights), children


def run(
    kind: str, inputs: Mapping[str, Tensors], architecture: str = "mlp", work_id: int = 5, **params: Any
) -> tuple[Mapping[str, Tensors], Mapping[str, float]]:
    params = params if kind == "ensemble" else {"model": {"architecture": architecture}, **params}
    return run_kind(kind, inputs, params, CONTEXT.for_work(work_id))


def evaluated(weights: Tensors, model: Mapping[str, Any], split: str = "validation") -> Mapping[str, float]:
    params = {"split": split, "start": 0, "count": 200, "model": model}
    return run_kind("evaluate", {"weights": weights}, params, CONTEXT.for_work(9))[1]


def sources(models: list[Tensors]) -> dict[str, Tensors]:
    return {f"source.{number}": model for number, model in enumerate(models)}


@pytest.mark.parametrize("method", sorted(METHODS))
@pytest.mark.parametrize("architecture", ["mlp", "cnn", "batch norm"])
@pytest.mark.slow
def test_every_method_merges_fine_tunes_of_one_base(method: str, architecture: str) -> None:
    base, children = parents(architecture, 2)
    inputs = {"base": base, **sources(children)}
    before = [fingerprint(value) for value in inputs.values()]
    outputs, metrics = run("merge", inputs, architecture, method=method, options={}, sources=2)
    again, _ = run("merge", inputs, architecture, work_id=6, method=method, options={}, sources=2)
    assert fingerprint(outputs["weights"]) == fingerprint(again["weights"])
    assert [fingerprint(value) for value in inputs.values()] == before
    assert metrics == {}
    merged, worst = (
        evaluated(outputs["weights"], {"architecture": architecture}),
        evaluated(base, {"architecture": architecture}),
    )
    assert merged["accuracy"] > worst["accuracy"] - 0.15


def test_a_source_may_be_flat_or_a_state_dict() -> None:
    _, children = parents("mlp", 2)
    states = [unflatten(Digits().model(), child).state_dict() for child in children]
    flat, _ = run("merge", sources(children), method="uniform", options={}, sources=2)
    state, _ = run("merge", sources([dict(state) for state in states]), method="uniform", options={}, sources=2)
    assert fingerprint(flat["weights"]) == fingerprint(state["weights"])


def test_a_merge_recomputes_batch_norm_statistics() -> None:
    _, children = parents("batch norm", 2)
    outputs, _ = run("merge", sources(children), "batch norm", method="uniform", options={}, sources=2)
    module = unflatten(build_batch_norm_mlp(), outputs["weights"])
    norm = module.get_submodule("2")
    inputs, _ = CONTEXT.batch(Split.TRAIN, CONTEXT.order(0)[:1280])
    with torch.no_grad():
        activations = module.get_submodule("1")(inputs.flatten(1))
    torch.testing.assert_close(norm.running_mean, activations.mean(0), rtol=1e-3, atol=1e-3)
    assert norm.momentum == 0.1
    assert int(outputs["weights"]["buffer.2.num_batches_tracked"]) == 10


def test_an_invalid_merge_is_rejected() -> None:
    _, children = parents("mlp", 2)
    with pytest.raises(MethodNeeds, match="ties needs a base"):
        run("merge", sources(children), method="ties", options={}, sources=2)
    with pytest.raises(OptionInvalid, match=r"slerp\.t: 2"):
        run("merge", sources(children), method="slerp", options={"t": 2}, sources=2)
    with pytest.raises(WeightsMismatch):
        run("merge", sources(children), "cnn", method="uniform", options={}, sources=2)


def test_predictions_are_the_models_probabilities_and_the_labels() -> None:
    _, (child,) = parents("mlp", 1)
    outputs, _ = run("predict", {"weights": child}, split="validation", start=20, count=100)
    predictions = outputs["predictions"]
    inputs, targets = CONTEXT.batch(Split.VALIDATION, torch.arange(20, 120))
    expected = unflatten(Digits().model(), child)(inputs).softmax(dim=1)
    torch.testing.assert_close(predictions["probabilities"], expected)
    assert torch.equal(predictions["targets"], targets)


def test_predictions_use_the_inputs_that_task_metrics_passes() -> None:
    class Inverted(Digits):
        def metrics(self, model: torch.nn.Module, batch: Any) -> dict[str, float]:
            return {"accuracy": float((model(1 - batch[0]).argmax(1) == batch[1]).double().mean())}

    inputs, context = {"weights": parents("mlp", 1)[1][0]}, Context(Inverted(), 3)
    params: Any = {"split": "validation", "start": 0, "count": 200, "model": {}}
    found = run_kind("predict", inputs, params, context)[0]["predictions"]
    right = float((found["probabilities"].argmax(1) == found["targets"]).double().mean())
    assert right == pytest.approx(run_kind("evaluate", inputs, params, context)[1]["accuracy"])


def test_an_ensemble_is_cross_fitted_on_every_fifth_sample() -> None:
    """Held against weights from a search over the simplex, and predictions that are put together by hand."""
    arguments = {"architecture": "mlp"}
    members = [Training("mlp").weights, *parents("mlp", 1)[1]]
    inputs = dict(sources(members))
    for number, weights in enumerate(members):
        params = {"split": "validation", "start": 0, "count": 101, "model": arguments}
        outputs, _ = run_kind("predict", {"weights": weights}, params, CONTEXT.for_work(number))
        inputs[f"predictions.{number}"] = outputs["predictions"]
    _, metrics = run("ensemble", inputs, members=[arguments] * 2, cross_fit=True)
    one, other = (inputs[f"predictions.{number}"]["probabilities"].double() for number in (0, 1))
    targets = inputs["predictions.0"]["targets"]
    truth, mixed = one_hot(targets, 10), torch.empty_like(one)
    numbers = torch.arange(len(targets))
    for fold in range(5):
        fit, judge = numbers % 5 != fold, numbers % 5 == fold
        shares = torch.linspace(0, 1, 10_001)
        errors = (torch.lerp(other[fit], one[fit], shares[:, None, None].double()) - truth[fit]).square().sum((1, 2))
        share = shares[int(errors.argmin())]
        mixed[judge] = share * one[judge] + (1 - share) * other[judge]
    right = (mixed.argmax(1) == targets).double().mean()
    loss = -mixed.gather(1, targets[:, None]).log().mean()
    assert metrics["cross_fitted.accuracy"] == pytest.approx(float(right), abs=0.011)
    assert metrics["cross_fitted.loss"] == pytest.approx(float(loss), rel=1e-3)


def test_an_ensemble_is_a_model_that_is_no_worse_than_its_members() -> None:
    members = [({"architecture": name}, parents(name, 1)[1][0]) for name in ("mlp", "cnn", "batch norm")]
    inputs = dict(sources([weights for _, weights in members]))
    for number, (arguments, weights) in enumerate(members):
        params = {"split": "validation", "start": 0, "count": 200, "model": arguments}
        outputs, _ = run_kind("predict", {"weights": weights}, params, CONTEXT.for_work(number))
        inputs[f"predictions.{number}"] = outputs["predictions"]
    outputs, metrics = run("ensemble", inputs, members=[arguments for arguments, _ in members])
    assert sum(metrics.values()) == pytest.approx(1)
    arguments = {MEMBERS: [arguments for arguments, _ in members]}
    module = unflatten(build_model(Digits(), arguments), outputs["weights"])
    assert isinstance(module, Ensemble)
    features, targets = CONTEXT.batch(Split.VALIDATION, torch.arange(200))
    truth = one_hot(targets, 10)
    error = (module.eval()(features).exp() - truth).square().sum()
    for number in range(3):
        assert error <= (inputs[f"predictions.{number}"]["probabilities"] - truth).square().sum() + 1e-4
    values = evaluated(outputs["weights"], arguments)
    assert values["accuracy"] == pytest.approx((module(features).argmax(1) == targets).double().mean().item())


def test_atlas_is_no_worse_than_its_base_on_the_held_out_data() -> None:
    base, children = parents("mlp", 2)
    settings: dict[str, Any] = {"options": {"steps": 30, "batch_size": 64, "lr": 0.05}, "sources": 2}
    outputs, metrics = run("atlas", {"base": base, **sources(children)}, **settings)
    again, _ = run("atlas", {"base": base, **sources(children)}, **settings)
    assert fingerprint(outputs["weights"]) == fingerprint(again["weights"])
    assert metrics["loss_after"] < metrics["loss_before"]
    assert metrics["better"] == 1
    assert not torch.equal(outputs["weights"][PARAMETERS], base[PARAMETERS])


def test_atlas_with_zero_task_vectors_returns_the_base() -> None:
    base, _ = parents("mlp", 0)
    settings: dict[str, Any] = {"options": {"steps": 3}, "sources": 1}
    outputs, metrics = run("atlas", {"base": base, "source.0": base}, **settings)
    assert fingerprint(outputs["weights"]) == fingerprint(base)
    assert metrics["better"] == 0
