"""cuDNN's rules: a recurrent layer has no backward pass in eval mode, and it and all convolutions use TF32."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.functional import conv1d
from torch.utils.data import TensorDataset

from ripieno.trainers import Context, Split, Task
from ripieno.trainers.model_compression.model_calibration_wrapper import CompressibleModel
from ripieno.trainers.training.division_comparison import run_divisions
from tests.support import standin
from tests.support.soak_marks import soak_only
from tests.support.standin.cpu_comparison import compare_with_cpu

pytestmark = pytest.mark.standin(cpu_rng=True)

STEPS = {"batch_size": 8, "optimizer": {"name": "sgd", "lr": 0.1}}
FEDERATE = {"clients": 2, "rounds": 1, "local": STEPS, "proxy": {"samples": 24}}
MERGE = {"parents": {**STEPS, "count": 2, "start_epochs": 0.5, "epochs": 0.5}}
RUNS = {
    "learned_step": ("federate", FEDERATE, "combine"),
    "fedlaw": ("federate", {**FEDERATE, "aggregation": {"fedlaw": {"epochs": 1}}}, "combine"),
    "fisher": ("merge", {**MERGE, "method": {"fisher": {"samples": 2}}}, "fisher"),
    "atlas": ("merge", {**MERGE, "method": {"atlas": {"steps": 2}}}, "atlas"),
}


class Reader(nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.rnn, self.head = getattr(nn, kind)(3, 4, 2, batch_first=True), nn.Linear(4, 2)

    def forward(self, inputs):
        return self.head(self.rnn(inputs)[0][:, -1])


class Recurrent(Task):
    def model(self, kind: str = "LSTM"):
        return Reader(kind)

    def data(self, split):
        inputs = torch.randn(64, 2, 3, generator=torch.Generator().manual_seed(list(Split).index(split)))
        return TensorDataset(inputs, (inputs[:, -1, 0] > 0).long())


def test_the_stand_in_has_no_recurrent_backward_pass_in_eval_mode():
    inputs = torch.randn(2, 2, 3, device=standin.get_device())
    for kind in ("LSTM", "GRU", "RNN"):
        model = Reader(kind).to(inputs.device)
        model(inputs).sum().backward()
        with pytest.raises(RuntimeError, match="training mode"):
            model.eval()(inputs).sum().backward()


@pytest.mark.parametrize("name", ["learned_step", "fisher", *soak_only("fedlaw", "atlas")])
@pytest.mark.slow
def test_a_method_that_differentiates_in_eval_mode_gives_the_values_of_the_cpu(name):
    verb, section, kind = RUNS[name]
    assert kind in compare_with_cpu(Recurrent, verb, section)
    assert torch.backends.cudnn.enabled


def test_a_compression_method_gets_gradients():
    context = Context(Recurrent(), 0, standin.get_device())
    model = context.model({"kind": "GRU"})
    compressible = CompressibleModel(model, model.weights(), {"rnn.weight_ih_l0": (12, 3)}, 8, context)
    weight = torch.ones(12, 3, requires_grad=True)
    compressible.compute_loss(next(compressible.iter_batches()), {"rnn.weight_ih_l0": weight}).backward()
    assert weight.grad.any()


class Filter(nn.Module):
    def __init__(self):
        super().__init__()
        self.kernel = nn.Parameter(torch.randn(1, 2, 2))

    def forward(self, inputs):
        return conv1d(inputs, self.kernel)


def test_the_parts_of_a_batch_may_differ_by_tf32_only_where_a_gpu_uses_it():
    def is_coarse(build, device):
        model, inputs = build().to(device).eval(), torch.randn(4, 2, 3, device=device)
        outcomes = run_divisions(model, lambda part: model(inputs[part]).square(), [slice(4), slice(1), slice(1, 4)])
        assert outcomes.whole.gradient.any()
        return outcomes.is_coarse

    for build in (partial(Reader, "LSTM"), partial(nn.Conv1d, 2, 2, 2), partial(nn.ConvTranspose1d, 2, 2, 2), Filter):
        assert is_coarse(build, standin.get_device())
        assert not is_coarse(build, "cpu")
    assert not is_coarse(partial(nn.Linear, 3, 2), standin.get_device())
