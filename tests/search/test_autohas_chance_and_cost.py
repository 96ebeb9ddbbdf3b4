"""AutoHAS reports whether it beat chance, states its cost first, and takes transformers' models as they are."""

import re

import pytest
import torch
from mlflow import MlflowClient
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.utils.data import TensorDataset

from ripieno import Task
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.orchestrator.search.autohas import autohas_search_definition
from ripieno.orchestrator.search.autohas.chance_verdict import judge_against_chance
from ripieno.orchestrator.search.autohas.strategy import supernet_search
from ripieno.orchestrator.search.strategy.chance_check import ChanceCheck
from ripieno.orchestrator.search.verb_definition import SEARCH
from ripieno.trainers import Context
from tests.search.test_supernet_search import TUNED, Recorder, Xor, make_spec, search
from tests.support.digits_runs import open_inline_pool
from tests.support.tracked_runs import sqlite_uri

pytestmark = pytest.mark.integration


SUPERNET = {"trainings": 2}
SHORT_RUNS = {"updates": 2, "steps": 40}


def soak(*values):
    return pytest.param(*values, marks=pytest.mark.soak)


class Balanced(Task):
    """With `is_noise`, the targets are unrelated to the inputs."""

    is_noise = False

    def model(self, width=8):
        return nn.Sequential(nn.Linear(2, width), nn.ReLU(), nn.Linear(width, 2))

    def data(self, split):
        generator = torch.Generator().manual_seed(len(split))
        inputs = self.draw(generator)
        return TensorDataset(inputs, self.label(self.draw(generator) if self.is_noise else inputs))

    def draw(self, generator):
        return torch.randn(1280, 2, generator=generator)

    def label(self, inputs):
        return (inputs[:, 0] > 0).long()


class RareClass(Balanced):
    def label(self, inputs):
        return (inputs[:, 0] > 1.3).long()


class SortedByClass(Balanced):
    def data(self, split):
        data = super().data(split)
        return TensorDataset(*data[data.tensors[1].argsort()])


class Regression(Balanced):
    def label(self, inputs):
        return inputs + 3

    def loss(self, model, batch):
        return mse_loss(model(batch[0]), batch[1])


class Tokens(Balanced):
    """The tokens' frequencies differ, so the loss falls even on noise."""

    def model(self, width=8):
        return nn.Sequential(nn.Embedding(8, width), nn.Linear(width, 8))

    def draw(self, generator):
        return (8 * torch.rand(1280, 6, generator=generator) ** 3).long()

    def label(self, inputs):
        return (inputs + 1) % 8

    def loss(self, model, batch):
        return cross_entropy(model(batch[0]).flatten(0, 1), batch[1].flatten())


class Llama(Tokens):
    loss = Task.loss

    def model(self, width=8):
        from transformers import LlamaConfig, LlamaForCausalLM

        sizes = {"hidden_size": width, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
        return LlamaForCausalLM(LlamaConfig(vocab_size=8, **sizes))


class LlamaWithLabels(Llama):
    def label(self, inputs):
        return inputs.roll(1, 1)

    def loss(self, model, batch):
        return model(input_ids=batch[0], labels=batch[1]).loss


class Likelihood(Balanced):
    """The loss averages the outputs, in any order."""

    def loss(self, model, batch):
        return (model(batch[0]) - 1).square().mean()


def run_search(task, autohas, state, top=None, **keys):
    top = {"task": f"{__name__}:{task.__name__}", **(top or {})}
    keys = {"space": {"model.width": {"choice": [8, 16]}}, "confirm": {"top": 1}, **keys}
    spec = make_spec(state, autohas, top, workers=1, epochs=1, **keys)
    return start(spec, open_pool=open_inline_pool, observers=[recorder := Recorder()]), recorder


@pytest.mark.parametrize("is_noise", [False, True])
@pytest.mark.parametrize(
    ("task", "autohas", "metric"),
    [
        (RareClass, SUPERNET, "accuracy"),
        soak(Balanced, SUPERNET, "accuracy"),
        soak(Balanced, SHORT_RUNS, "accuracy"),
        soak(RareClass, {**SHORT_RUNS, "weights": "fresh"}, "loss"),
        soak(SortedByClass, SUPERNET, "accuracy"),
        soak(Regression, SUPERNET, "loss"),
        soak(Regression, SHORT_RUNS, "loss"),
        soak(Tokens, SUPERNET, "loss"),
        soak(Llama, SUPERNET, "accuracy"),
        soak(LlamaWithLabels, SUPERNET, "loss"),
    ],
)
def test_only_a_search_on_noise_fails_and_it_keeps_its_model(task, autohas, metric, is_noise, tmp_path, monkeypatch):
    monkeypatch.setattr(Balanced, "is_noise", is_noise)
    outcome, recorder = run_search(task, autohas, tmp_path, metric=metric)
    (check,) = [one.result.metrics for one in recorder.results if one.work.kind == "chance_level"]
    assert "chance" in check
    assert (outcome.outcome, outcome.tags["ripieno.above_chance"]) == (
        ("failed", "false") if is_noise else ("done", "true")
    )
    assert (outcome.folder / "model.safetensors").is_file()


def test_a_search_at_chance_registers_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(Balanced, "is_noise", True)
    uri = sqlite_uri(tmp_path)
    outcome, _ = run_search(Balanced, SUPERNET, tmp_path, {"tracking": {"uri": uri}}, registered_as="noise")
    assert "chance" in outcome.reason
    assert not MlflowClient(uri).search_model_versions()


@pytest.mark.soak
def test_a_metric_without_targets_raises_no_alarm(tmp_path):
    outcome, _ = run_search(Likelihood, SUPERNET, tmp_path, metric="loss")
    assert outcome.outcome == "done"


@pytest.mark.parametrize(
    ("metric", "score", "chance", "retrained", "expected"),
    [
        ("accuracy", 0.12, 0.1, 0.3, "false"),
        ("accuracy", 0.25, 0.1, 0.3, "true"),
        ("loss", 50.0, 52.0, 1.2, "false"),
        ("loss", 1.5, 3.2, 1.2, "true"),
    ],
)
def test_a_supernets_gain_is_compared_with_the_retrained_models(metric, score, chance, retrained, expected, tmp_path):
    plan = autohas_search_definition.build_settings(make_spec(tmp_path, SUPERNET, metric=metric)).final.plan
    check = ChanceCheck({}, {}, metrics={"score": score, "chance": chance, "significant": 1.0})
    assert judge_against_chance(check, plan, retrained, is_supernet=True).above_chance == expected


@pytest.mark.parametrize(
    ("score", "margin", "retrained", "expected"),
    [(0.55, 0.15, 0.9, "unknown"), (0.51, 0.02, 0.9, "false"), (0.55, 0.15, 0.55, "false")],
)
def test_a_gain_that_noise_may_hide_does_not_fail_a_search(score, margin, retrained, expected, tmp_path):
    plan = autohas_search_definition.build_settings(make_spec(tmp_path, SUPERNET)).final.plan
    check = ChanceCheck({}, {}, metrics={"score": score, "chance": 0.5, "significant": 0.0, "margin": margin})
    assert judge_against_chance(check, plan, retrained, is_supernet=True).above_chance == expected


@pytest.mark.parametrize(
    ("autohas", "keys"),
    [
        ({}, {}),
        soak({"trainings": 30}, {"space": TUNED}),
        soak({}, {"budget_steps": 200}),
        soak({"updates": 4, "confident": 1, "share_steps": 5}, {}),
        soak({"updates": 4, "confident": 1, "share_steps": 5, "weights": "young", "renew": 2}, {}),
        soak({"updates": 4, "confident": 1}, {"space": TUNED}),
    ],
)
@pytest.mark.usefixtures("accepts_chance")
def test_the_stated_cost_is_what_the_search_spends(autohas, keys, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(supernet_search, "DEFAULT_STEPS", 100)
    spec = make_spec(tmp_path, autohas, epochs=0.2, **keys)
    stated = dict(SEARCH.plan(spec, LocalTask(spec)))["cost"]
    assert not list(SEARCH.preflight(spec, Context(Xor(), 0)))
    assert stated in caplog.text
    _, recorder = search(spec)
    short_runs = [one for one in recorder.results if one.work.kind in ("candidate", "share")]
    spent = sum(one.result.metrics["steps"] + one.work.params.get("count", 0) / 48 for one in short_runs)
    assert spent + recorder.count_steps() == pytest.approx(int(re.search(r"\d+", stated)[0]), rel=0.03)


@pytest.mark.parametrize("shape", [(4, 3), (4, 3, 3)])
def test_the_default_loss_and_metrics_read_logits_with_the_classes_last(shape):
    logits = torch.randn(shape, generator=torch.Generator().manual_seed(0))
    batch = (logits, logits.argmax(-1))

    def model(inputs):
        return {"logits": inputs}

    torch.testing.assert_close(Xor().loss(model, batch), cross_entropy(logits.flatten(0, -2), batch[1].flatten()))
    accuracy = Xor().metrics(model, batch)["accuracy"]
    assert getattr(accuracy, "mean", accuracy) == 1
