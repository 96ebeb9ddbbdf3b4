"""The negative flip rate in an evaluation."""

from typing import Any

import pytest
import torch

from ripieno.trainers import Context, Split
from ripieno.trainers.operations.evaluate import evaluate
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from tests.support.digits_task import Digits


def test_negative_flips_are_counted_sample_by_sample() -> None:
    context = Context(Digits(), seed=3)
    inputs, targets = (torch.stack(part) for part in zip(*Digits().data(Split.VALIDATION), strict=True))  # type: ignore[call-overload]
    models, right = [], []
    for number in range(2):
        model = context.new_model({})
        weights = {name: tensor + 0.5 * number * torch.randn_like(tensor) for name, tensor in model.weights().items()}
        model.load(weights)
        models.append(weights)
        with torch.no_grad():
            right.append(model.module.eval()(inputs).argmax(dim=1) == targets)

    def evaluate_flips(before: Tensors, after: Tensors) -> dict[str, Any]:
        params: Any = {"split": "validation", "start": 0, "count": len(targets), "model": {}, "before": {}}
        return dict(evaluate({"weights": after, "before": before}, params, context)[1])

    old, new = models
    forward, back = evaluate_flips(old, new), evaluate_flips(new, old)
    lost = sum(bool(was and not is_) for was, is_ in zip(*right, strict=True))
    assert lost
    assert forward["negative_flips"] == pytest.approx(lost / len(targets))
    assert forward["negative_flips"] - back["negative_flips"] == pytest.approx(back["accuracy"] - forward["accuracy"])
    assert evaluate_flips(old, old)["negative_flips"] == 0
