"""The comparison of a rebuilt model with the outputs that the trained one gave."""

from copy import deepcopy

import pytest
import torch
from torch import nn

from ripieno.trainers.tasks.example_model_inputs import Call, save_call
from ripieno.trainers.tasks.recorded_outputs import CPU, OutputsDiffer, check_outputs, record_outputs

HEADS = {
    "plain": lambda y: y,
    "small": lambda y: y * 1e-3,
    "masked": lambda y: y.index_fill(1, torch.tensor([0]), -torch.inf),
    "masked by a large number": lambda y: y.index_fill(1, torch.tensor([0]), -1e9),
    "nested": lambda y: {"logits": [y], "text": "a", "none": None},
    "partly random": lambda y: (y + torch.randn_like(y), y),
    "large": lambda y: y.repeat(1, 5000),
    "complex": torch.fft.fft,
}


class Net(nn.Module):
    def __init__(self, head):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Dropout(), nn.BatchNorm1d(8), nn.Linear(8, 5))
        self.head = head

    def forward(self, x):
        return self.head(self.layers(x.mul_(2)))


def record(model, file, dtype=torch.float32):
    call = Call((torch.randn(2, 4, dtype=dtype),), {})
    save_call(call, file, record_outputs(model, call, CPU).to_metadata())
    return file


@pytest.mark.parametrize(("head", "dtype"), [*((head, torch.float32) for head in HEADS), ("plain", torch.bfloat16)])
def test_only_the_same_function_passes(head, dtype, tmp_path):
    model = Net(HEADS[head]).to(dtype)
    rebuilt = deepcopy(model)
    example = record(model, tmp_path / "example", dtype)
    assert model.training
    assert check_outputs(rebuilt, example) == ""
    rebuilt.layers[1] = nn.Sigmoid()
    with pytest.raises(OutputsDiffer):
        check_outputs(rebuilt, example)


@pytest.mark.parametrize("head", [torch.randn_like, str, lambda y: 1 / 0])
def test_a_model_that_cannot_be_compared_gets_a_reason(head, tmp_path):
    assert check_outputs(Net(head), record(Net(head), tmp_path / "example"))
