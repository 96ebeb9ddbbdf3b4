"""Class probabilities for an ensemble, of models that take more than one input."""

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import Dataset, TensorDataset

from ripieno.trainers import Context, Split, Task
from ripieno.trainers.merging.ensembles.ensemble import Ensemble
from ripieno.trainers.operations.predict import predict


class Masked(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(4, 3)

    def forward(self, inputs: Tensor, *, mask: Tensor) -> Tensor:
        outputs: Tensor = self.layer(inputs * mask)
        return outputs


class Masks(Task):
    """Its batches are triples of inputs, mask and class."""

    def model(self) -> nn.Module:
        return Masked()

    def data(self, split: Split) -> Dataset[Any]:
        generator = torch.Generator().manual_seed(1)
        mask = torch.rand(7, 4, generator=generator) > 0.5
        return TensorDataset(torch.randn(7, 4, generator=generator), mask, torch.arange(7) % 3)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        inputs, mask, targets = batch
        return cross_entropy(model(inputs, mask=mask), targets)


def test_a_model_is_called_as_its_task_calls_it() -> None:
    context = Context(Masks(), seed=3)
    weights = context.new_model({}).weights()
    span: Any = {"split": "validation", "start": 0, "count": 7, "model": {}}
    outputs, _ = predict({"weights": weights}, span, context)
    inputs, mask, targets = (torch.stack(part) for part in zip(*Masks().data(Split.VALIDATION), strict=True))  # type: ignore[call-overload]
    module = context.model({}).module
    with torch.no_grad():
        expected = module(inputs, mask=mask).softmax(dim=1)
        torch.testing.assert_close(Ensemble([module, module])(inputs, mask=mask).exp(), expected)
    torch.testing.assert_close(outputs["predictions"]["probabilities"], expected)
    assert torch.equal(outputs["predictions"]["targets"], targets)
