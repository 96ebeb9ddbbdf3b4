"""Complex parameters train as in a plain PyTorch loop."""

import pytest
import torch
from torch import nn

import ripieno
from ripieno import Split
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from ripieno.trainers.training.epoch_batches import make_permutation
from tests.support.digits_runs import open_inline_pool
from tests.support.digits_task import Digits

pytestmark = pytest.mark.integration


class ComplexNet(nn.Module):
    """The first parameter has an odd size, and one complex weight is tied."""

    def __init__(self):
        super().__init__()
        self.scale = nn.Parameter(torch.ones(1))
        self.first, self.second, self.third = (nn.Linear(size, 10, dtype=torch.complex64) for size in (64, 10, 10))
        self.third.weight = self.second.weight

    def forward(self, images):
        return self.scale * self.third(self.second(self.first(images.flatten(1) + 0j))).abs()


class Complex(Digits):
    def model(self):
        return ComplexNet()


@pytest.mark.parametrize(("name", "optimizer"), [("sgd", torch.optim.SGD), ("adam", torch.optim.Adam)])
def test_one_worker_takes_the_steps_of_the_plain_loop(tmp_path, name, optimizer):
    train = {"workers": 1, "batch_size": 100, "epochs": 1, "optimizer": {"name": name, "lr": 0.01}}
    spec = check(
        {"task": f"{__name__}:Complex", "train": train, "state": str(tmp_path), "tracking": {"enabled": False}}
    )
    trained = ripieno.load(start(spec, open_pool=open_inline_pool).run, state=tmp_path)
    torch.manual_seed(spec.seed)
    plain, (images, labels) = ComplexNet(), Digits().data(Split.TRAIN).tensors
    stepping = optimizer(plain.parameters(), lr=0.01)
    for indices in make_permutation(len(labels), spec.seed, 0).split(100):
        stepping.zero_grad()
        nn.functional.cross_entropy(plain(images[indices]), labels[indices]).backward()
        stepping.step()
    torch.testing.assert_close(trained.third.weight, plain.second.weight)
    torch.testing.assert_close(trained(images), plain(images), rtol=1e-4, atol=1e-4)
