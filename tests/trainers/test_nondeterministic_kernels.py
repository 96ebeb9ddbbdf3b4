"""A GPU's default kernels round differently in each call. Runs use them, and no check mistakes that for a fault."""

import os

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from ripieno.orchestrator.records.stored_specs import parse_stored
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.orchestrator.spec import Spec
from ripieno.trainers import Context, Split, make_deterministic
from ripieno.trainers.determinism import get_determinism
from ripieno.trainers.dry_run import DryRunPlan, run_dry_run
from ripieno.trainers.model_execution_options import ComputeOptions, FrozenCacheOptions
from ripieno.trainers.training.division_comparison import run_divisions
from ripieno.trainers.training.frozen_cache.admission import admit
from tests.support import standin
from tests.support.device_tasks import Dropping, Scatter, Unrepeatable

SGD = {"name": "sgd", "lr": 0.1}
ON_CPUS = {"task": "tests.support.device_tasks:Unrepeatable", "train": {"workers": 2}}
ON_GPUS = {**ON_CPUS, "resources": {"per_worker": {"gpu": 1}}}


@pytest.mark.parametrize(
    ("given", "mode", "is_exact"),
    [
        (ON_CPUS, "auto", True),
        (ON_GPUS, "off", False),
        ({**ON_GPUS, "deterministic": "strict"}, "strict", True),
        ({**ON_GPUS, "train": {"workers": 2, "audit_every": 5}}, "strict", True),
        ({**ON_CPUS, "deterministic": "warn"}, "warn", False),
        ({**ON_CPUS, "deterministic": "off"}, "off", False),
    ],
)
def test_a_spec_has_one_mode_for_its_processes(given, mode, is_exact):
    spec = Spec.model_validate(given)
    assert (spec.determinism, spec.exact) == (mode, is_exact)


def test_an_earlier_releases_queued_spec_stays_strict():
    assert parse_stored({**ON_GPUS, "behavior": 8}).determinism == "strict"


@pytest.mark.standin
def test_a_run_on_gpus_has_the_settings_of_a_plain_loop():
    os.environ.pop("CUBLAS_WORKSPACE_CONFIG", None)
    LocalTask(Spec.model_validate(ON_GPUS))
    assert not torch.are_deterministic_algorithms_enabled()
    assert "CUBLAS_WORKSPACE_CONFIG" not in os.environ


@pytest.mark.standin
def test_the_dry_run_accepts_the_rounding_of_passes_and_hooks():
    make_deterministic(1, "off")
    plan = DryRunPlan({}, (Split.TRAIN,), batch_size=8, optimizers={"optimizer": SGD})
    assert run_dry_run(Context(Unrepeatable(), 0, standin.get_device()), plan, "off")[0] == ()


@pytest.mark.standin
def test_a_batch_can_be_divided_although_its_passes_differ():
    make_deterministic(1, "off")
    device = standin.get_device()
    model = Unrepeatable().model().to(device)
    inputs, targets = (tensor[:6].to(device) for tensor in Unrepeatable().data(Split.TRAIN).tensors)
    assert len({model(inputs).sum().item() for _ in range(5)}) > 1

    parts = [slice(6), slice(2), slice(2, 6)]
    outcomes = run_divisions(model, lambda part: cross_entropy(model(inputs[part]), targets[part]), parts)
    assert not outcomes.is_random
    assert outcomes.measure_error([1 / 3, 2 / 3]) <= 1
    assert get_determinism() == "off"


class FrozenBody(Dropping):
    def model(self):
        body = nn.Sequential(nn.Linear(4, 64), nn.ReLU(), nn.Linear(64, 16)).requires_grad_(False)
        return nn.Sequential(body, nn.Linear(16, 3), Scatter())


@pytest.mark.standin
def test_frozen_blocks_are_cached_although_the_rest_of_the_pass_differs():
    make_deterministic(1, "off")
    task = FrozenBody()
    task._compute = ComputeOptions(frozen_cache=FrozenCacheOptions(is_forced=True, batch_size=6))
    context = Context(task, 0, standin.get_device())
    module = context.model({}).module
    assert admit(context, module, Split.TRAIN, lambda _, batch: task.loss(module, batch), by_row=True).rows
