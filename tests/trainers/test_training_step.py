"""Each step option under each verb equals the plain PyTorch loop."""

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook

import ripieno
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from ripieno.trainers import Context, run_kind
from ripieno.trainers.model_execution_options import ComputeOptions
from tests.support.digits_runs import open_inline_pool
from tests.support.step_oracle import BATCH, EPOCHS, SCHEDULE, SGD, Ordered, train_plainly

pytestmark = pytest.mark.integration


OPTIONS = {
    "none": {},
    "clip_norm": {"clip_norm": 0.5},
    "clip_value": {"clip_value": 0.2},
    "both clips": {"clip_value": 0.2, "clip_norm": 0.5},
    "accumulation": {"micro_batch_size": 2},
    "drop_last": {"drop_last": True},
    "bfloat16": {"precision": "bfloat16"},
    "float16": {"precision": "float16"},
    "schedule": {"learning_rate_schedule": SCHEDULE},
    "hook": {"hook": True},
}
OPTIONS["all"] = {key: value for options in OPTIONS.values() for key, value in options.items()}
VERBS = ("train", "local steps", "trial", "merge parents", "client", "clients together", "federated trial")


def make_spec(verb, options, state):
    step = {"batch_size": BATCH, "optimizer": SGD, **{key: value for key, value in options.items() if key != "hook"}}
    local = step | ({"learning_rate_schedule": {**SCHEDULE, "per": "round"}} if SCHEDULE in step.values() else {})
    train = {"workers": 1, "epochs": EPOCHS, **step}
    federate = {"workers": 1, "clients": 1, "rounds": EPOCHS, "aggregation": "fedavg", "local": local}
    search = {"method": "grid", "confirm": None, "metric": "loss"}
    outer = {"local_steps": 5 if "drop_last" in step else 6, "outer_optimizer": {"name": "sgd", "lr": 1.0}}
    parents = {"count": 2, "start_epochs": 0, "epochs": EPOCHS, **step}
    sections = {
        "train": {"train": train},
        "local steps": {"train": train | outer},
        "trial": {"search": {**train, **search, "space": {"batch_size": {"choice": [BATCH]}}}},
        "merge parents": {"merge": {"workers": 1, "method": "linear", "metric": "loss", "parents": parents}},
        "client": {"federate": federate},
        "clients together": {"federate": {**federate, "together": 2}},
        "federated trial": {"federate": federate, "search": {**search, "space": {"seed": {"choice": [0]}}}},
    }
    task = f"tests.support.step_oracle:{'Clamped' if 'hook' in options else 'Ordered'}"
    return {"task": task, "state": str(state), "tracking": {"enabled": False}, **sections[verb]}


@pytest.mark.parametrize("name", [n if n == "all" else pytest.param(n, marks=pytest.mark.slow) for n in OPTIONS])
@pytest.mark.parametrize("verb", VERBS)
def test_a_step_option_equals_the_plain_loop(verb, name, tmp_path):
    outcome = start(check(make_spec(verb, OPTIONS[name], tmp_path)), open_pool=open_inline_pool)
    assert outcome.model_file, outcome.reason
    expected, tolerance = train_plainly(OPTIONS[name]), 2e-6 if verb in ("local steps", "clients together") else 0
    torch.testing.assert_close(load_file(outcome.model_file), dict(expected), rtol=0, atol=tolerance)
    assert torch.equal(expected["0.weight"], train_plainly({})["0.weight"]) == (name == "none")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("verb", "trainer", "unsupported"),
    [
        ("trial", "ddp", ()),
        ("local steps", "ddp", ()),
        ("trial", "fsdp", ("hook",)),
        ("trial", {"deepspeed": {"stage": 2}}, ("hook", "clip_value")),
        ("trial", {"deepspeed": {"stage": 3}}, ("hook", "clip_value")),
    ],
    ids=str,
)
def test_all_options_on_a_worker_of_two_processes(verb, trainer, unsupported, tmp_path):
    options = {key: value for key, value in OPTIONS["all"].items() if key not in unsupported}
    spec = make_spec(verb, options, tmp_path) | {"resources": {"per_worker": {"cpu": 2}}}
    spec["search" if verb == "trial" else "train"]["trainer"] = trainer
    outcome = ripieno.run(spec)
    torch.testing.assert_close(load_file(outcome.model_file), dict(train_plainly(options)), rtol=0, atol=1e-5)


TRIAL = {"number": 0, "start": 0, "end": 1, "batch_size": BATCH, "optimizer": SGD, "validation": None, "model": {}}


class Noisy(Ordered):
    passes = 0

    def model(self):
        return nn.Sequential(nn.BatchNorm1d(4), nn.Dropout(), nn.Linear(4, 1))

    def loss(self, model, batch):
        self.passes += 1
        return super().loss(model, batch)


def test_an_overflow_leaves_no_trace_in_dropout_or_batch_norm():
    found = []
    for precision in ("float32", "float16"):
        task = Noisy()
        task._compute = ComputeOptions(precision=precision)
        found.append((run_kind("trial", {}, TRIAL, Context(task, 0))[0]["weights"], task.passes))
    torch.testing.assert_close(found[0][0], found[1][0], rtol=0, atol=0.01)
    assert found[0][1] < found[1][1]


def test_the_loss_scale_continues_in_the_next_segment():
    passes = []
    for ends in ([2], [1, 2]):
        task, inputs, begin = Noisy(), {}, 0
        task._compute = ComputeOptions(precision="float16")
        for end in ends:
            inputs, begin = run_kind("trial", inputs, {**TRIAL, "start": begin, "end": end}, Context(task, 0))[0], end
        passes.append(task.passes)
    assert passes[0] == passes[1]


def test_torchs_optimizer_hooks_are_called():
    calls = []
    with register_optimizer_step_post_hook(lambda optimizer, *_: calls.append(type(optimizer))):
        run_kind("trial", {}, TRIAL, Context(Ordered(), 0))
    assert calls == [torch.optim.SGD] * 6
