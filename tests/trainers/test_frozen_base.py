"""A large frozen base is loaded once for each worker and not copied, and the results are those of a copied one."""

import gc
from itertools import pairwise

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from ripieno.trainers import Context, Split, Task, fingerprint, run_kind
from ripieno.trainers.errors import ModelChanged, ModelUnsupported
from ripieno.trainers.models import frozen_parameters
from tests.support import standin

WIDTH = 64
BASE_BYTES = 4 * WIDTH * WIDTH
SGD = {"name": "sgd", "lr": 0.1}
STEPS = {"model": {}, "batch_size": 8, "optimizer": SGD}
GRADIENT = {"model": {}, "batch_size": 8, "epoch": 0, "block": 0}


class Adapted(nn.Module):
    """The base does not depend on the seed, unless it is `random`."""

    def __init__(self, variant):
        super().__init__()
        self.variant = variant
        generator = None if variant == "random" else torch.Generator().manual_seed(0)
        self.base = nn.Parameter(torch.randn(WIDTH, WIDTH, generator=generator) / 8, requires_grad=False)
        self.head = nn.Linear(WIDTH, 3)

    def forward(self, inputs):
        if self.variant == "modifies" or (self.variant == "modifies in evaluation" and not self.training):
            self.base.data.mul_(1.5)
        return self.head(torch.tanh(inputs @ self.base))

    def load_state_dict(self, state, **options):
        kept = {name: tensor for name, tensor in state.items() if self.variant != "forgets" or name != "head.bias"}
        return super().load_state_dict(kept, strict=False)


class Counted(Task):
    def __init__(self, variant="", samples=16):
        self.variant, self.samples, self.builds = variant, samples, 0

    def model(self):
        self.builds += 1
        return Adapted(self.variant)

    def data(self, split):
        inputs = torch.randn(self.samples, WIDTH, generator=torch.Generator().manual_seed(list(Split).index(split)))
        return TensorDataset(inputs, inputs[:, :3].argmax(1))


@pytest.fixture
def small_base(monkeypatch):
    monkeypatch.setattr(frozen_parameters, "BASE_BYTES", BASE_BYTES)


def run_all(context, seeds=()):
    """Run the work of several verbs, and return the hashes of all outputs and the metrics."""
    run_kind("prepare", {}, {**STEPS, "splits": ["train"]}, context)
    weights = run_kind("init", {}, {"model": {}}, context)[0]["weights"]
    other = {**weights, "frozen.base": torch.full((WIDTH, WIDTH), 0.01)}
    trial = {**STEPS, "start": 0.0, "end": 1.0, "validation": 0}
    works = [
        *(("trial", {}, {**trial, "number": number, "first": first}) for number, first in enumerate((0, 0, *seeds))),
        ("gradient", {"weights": weights}, GRADIENT),
        ("evaluate", {"weights": weights}, {"model": {}, "split": "test", "start": 0, "count": 16}),
        ("local_update", {"weights": weights}, {**STEPS, "client": "a", "simulated": None, "epochs": 1}),
        (
            "merge",
            {"source.0": weights, "source.1": other},
            {"model": {}, "method": "uniform", "options": {}, "sources": 2},
        ),
        ("gradient", {"weights": other}, GRADIENT),
        ("gradient", {"weights": weights}, GRADIENT),
    ]
    results = (run_kind(*work, context) for work in works)
    return [({name: fingerprint(value) for name, value in outputs.items()}, metrics) for outputs, metrics in results]


@pytest.mark.parametrize(("variant", "builds"), [("", 2), ("random", 2), ("modifies in evaluation", 3)])
def test_the_model_is_built_again_only_for_another_seed_or_after_a_modification(monkeypatch, variant, builds):
    expected = run_all(Context(Counted(variant), 0), seeds=[1])
    monkeypatch.setattr(frozen_parameters, "BASE_BYTES", BASE_BYTES)
    context = Context(task := Counted(variant), 0)
    assert run_all(context, seeds=[1]) == expected
    assert context.model({}).has_base
    assert task.builds == builds


def test_a_modified_base_is_named_also_at_the_retry(small_base):
    context = Context(Counted("modifies"), 0)
    weights = run_kind("init", {}, {"model": {}}, context)[0]["weights"]
    for _ in range(2):
        with pytest.raises(ModelChanged, match="base"):
            run_kind("gradient", {"weights": weights}, GRADIENT, context)


def test_a_model_that_does_not_load_its_own_state_is_still_refused(small_base):
    with pytest.raises(ModelUnsupported, match=r"head\.bias"):
        run_kind("init", {}, {"model": {}}, Context(Counted("forgets"), 0))


def run_round(context, overrides, checksums=()):
    """Return a round's results, and the length of `checksums` after its clients and after its aggregation."""
    weights = run_kind("init", {}, {"model": {}}, context)[0]["weights"] | overrides
    context.model({}).load(weights)
    context.model({}).weights()
    counts = [len(checksums)]
    each = [{**STEPS, "client": name, "simulated": None, "epochs": 1, "round": 1} for name in "abcde"]
    updates, _ = run_kind("local_update_bundle", {"weights": weights}, {"model": {}, "each": each}, context)
    counts.append(len(checksums))
    inputs = {"weights": weights, **{f"update.{number}": update for number, update in enumerate(updates.values())}}
    infos = [{"id": number, "client": str(number), "samples": 1} for number in range(len(updates))]
    params = {"updates": infos, "rule": {"name": "learned_step"}, "population": 5, "model": {}, "round": 1}
    outputs, metrics = run_kind("combine", inputs, {**params, "proxy": {"split": "test", "samples": 60}}, context)
    counts.append(len(checksums))
    hashes = {name: fingerprint(value) for name, value in (updates | outputs).items()}
    return (hashes, metrics), [after - before for before, after in pairwise(counts)]


@pytest.mark.parametrize("is_loaded", [False, True])
@pytest.mark.parametrize("variant", ["", "modifies", "modifies in evaluation"])
def test_a_bundle_of_clients_and_the_servers_passes_each_read_the_base_once(monkeypatch, variant, is_loaded):
    overrides = {"frozen.base": torch.eye(WIDTH)} if is_loaded else {}
    expected, _ = run_round(Context(Counted(variant, 90), 0), overrides)
    assert expected[1]["counted"] == (0 if variant == "modifies" else 5)
    assert variant == "modifies" or "proxy_loss_after" in expected[1]
    checksums, sum_bits = [], frozen_parameters.sum_bits
    monkeypatch.setattr(frozen_parameters, "BASE_BYTES", BASE_BYTES)
    monkeypatch.setattr(frozen_parameters, "sum_bits", lambda tensors: checksums.append(1) or sum_bits(tensors))
    found, counts = run_round(Context(Counted(variant, 90), 0), overrides, checksums)
    assert found == expected
    assert variant or counts == [1, 1]


def count_host_bases():
    gc.collect()
    tensors = (one for one in gc.get_objects() if type(one) in (torch.Tensor, nn.Parameter) and one.is_cpu)
    return len({tensor.data_ptr() for tensor in tensors if tensor.shape == (WIDTH, WIDTH)})


@pytest.mark.slow
@pytest.mark.standin(cpu_rng=True)
def test_a_gpu_has_the_only_copy_of_the_base_and_frees_it_with_its_model():
    frozen_parameters.BASE_BYTES = BASE_BYTES
    context = Context(Counted(), 0, standin.get_device())
    with standin.measure() as used:
        run_kind("prepare", {}, {**STEPS, "splits": ["train"]}, context)
        run_kind("init", {}, {"model": {}, "optimizer": SGD}, context)
        for first in range(3):
            run_kind(
                "trial", {}, {**STEPS, "number": 0, "first": first, "start": 0.0, "end": 1.0, "validation": 0}, context
            )
    assert used.peak_bytes < 2 * BASE_BYTES
    assert count_host_bases() == 0
    context._models.clear()
    assert standin.state.allocated_bytes < BASE_BYTES
    assert run_all(context)[0][0] == run_all(Context(Counted(), 0))[0][0]
