"""A model that is too large to be built twice gets the same checks as a small one."""

import gc
import weakref

import pytest
import torch
from torch import nn

from ripieno.trainers import Context, Split
from ripieno.trainers.dry_run import DryRunPlan, run_dry_run, state_dict_completeness
from tests.support.tight_tasks import HOLDS, Counting, Tight

PLAN = DryRunPlan({}, (Split.TRAIN,), optimizers={"optimizer": {"name": "sgd", "lr": 0.1}})


@pytest.fixture(autouse=True)
def large(monkeypatch):
    monkeypatch.setattr(state_dict_completeness, "MAX_MODEL_BYTES", 200)
    monkeypatch.setattr(state_dict_completeness, "_count_bytes_on_meta", lambda *_: 1000)  # it takes 1.5 s


class RandomScale(Tight):
    def model(self):
        model = super().model()
        model.scale = torch.rand(())
        return model

    def loss(self, model, batch):
        return super().loss(model, batch) * model.scale


class SharedHead(Tight):
    head = None

    def model(self):
        model = super().model()
        SharedHead.head = model.head = SharedHead.head or model.head
        return model


class OutsideLayer(Tight):
    def __init__(self):
        self.layer = nn.Linear(4, 4)

    def loss(self, model, batch):
        return super().loss(model, (self.layer(batch[0]), batch[1]))


@pytest.mark.parametrize(
    ("task", "cause"),
    [(Counting, "neither saved"), (RandomScale, "neither saved"), (SharedHead, "head"), (OutsideLayer, "self.layer")],
)
def test_state_outside_the_weights_is_found(task, cause):
    (finding,), _ = run_dry_run(Context(task(), 0), PLAN)
    assert cause in finding.problem


@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_correct_model_passes_with_its_metrics_and_is_in_memory_once(is_frozen):
    built = weakref.WeakSet()

    class Watched(Tight):
        def model(self):
            gc.collect()
            assert not built
            model = super().model()
            model.body.requires_grad_(not is_frozen)
            built.add(model)
            return model

    findings, metrics = run_dry_run(context := Context(Watched(), 0), PLAN)
    assert (findings, metrics[Split.VALIDATION]) == ((), {"accuracy", "loss"})
    context.model({})


def test_a_device_that_holds_one_sample_is_checked_with_one(monkeypatch):
    monkeypatch.setenv(HOLDS, "1")
    (finding,), _ = run_dry_run(Context(Counting(), 0), PLAN)
    assert "neither saved" in finding.problem


def test_the_order_of_a_sharded_models_data_is_checked_without_the_model():
    class Restless(Tight):
        calls = 0

        def order(self, data, samples):
            self.calls += 1
            return samples.roll(self.calls)

    (finding,), _ = run_dry_run(
        Context(Restless(), 0), DryRunPlan({}, (Split.TRAIN,), trainer={"engine": "fsdp", "options": {}})
    )
    assert "different order" in finding.problem
