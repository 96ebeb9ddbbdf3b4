"""The estimate of `--check` against the measured peak of a worker, and what it refuses."""

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from ripieno.orchestrator.runs.preflight.memory_estimate import estimate_memory
from ripieno.orchestrator.runs.verb_registry import get_verb
from ripieno.orchestrator.spec import Spec
from ripieno.trainers import Context, Task, run_kind
from ripieno.trainers.dry_run.memory_profile import profile_memory
from tests.support import standin

pytestmark = pytest.mark.integration

ADAMW = {"name": "adamw", "lr": 0.01}


class Wide(Task):
    """25 MB of weights, of which some are not built. A sample is a sequence of `length` vectors."""

    length = 16

    def model(self):
        return nn.Sequential(*(nn.Sequential(nn.Linear(512, 512), nn.GELU()) for _ in range(24)))

    def data(self, split):
        return TensorDataset(torch.ones(128, self.length, 512))

    def loss(self, model, batch):
        return model(batch[0]).square().mean()

    def metrics(self, model, batch):
        return {"loss": self.loss(model, batch).item()}


class Branching(Wide):
    def loss(self, model, batch):
        outputs = model(batch[0])
        return outputs[outputs > 0].mean()


def estimate(task, device, gpu_bytes=0, host_bytes=1 << 40, **loop):
    search = {
        "workers": 1,
        "batch_size": 64,
        "optimizer": ADAMW,
        "space": {"optimizer.lr": [0.1]},
        "metric": "loss",
        **loop,
    }
    spec = Spec.model_validate(
        {"task": "m:T", "search": search, "resources": {"per_worker": {"gpu": int(gpu_bytes > 0)}}}
    )
    plan = get_verb(spec).dry_run(spec).plan
    return estimate_memory(spec, profile_memory(Context(task, 0, device), plan), plan.batch_size, gpu_bytes, host_bytes)


def read_megabytes(found):
    return float(dict(found.rows)["worker memory"].split()[1])


@pytest.mark.standin
@pytest.mark.parametrize("batch_size", [4, 64])
def test_the_estimate_of_full_fine_tuning_is_near_the_measured_peak(batch_size):
    found = estimate(Wide(), standin.get_device(), 1 << 40, batch_size=batch_size)
    trial = {"model": {}, "number": 0, "start": 0.0, "end": batch_size / 64, "validation": 0, "optimizer": ADAMW}
    with standin.measure() as used:
        run_kind("trial", {}, {**trial, "batch_size": batch_size}, Context(Wide(), 0, standin.get_device()))
    assert read_megabytes(found) * 1e6 == pytest.approx(used.peak_bytes, rel=0.2)


def test_a_batch_that_would_not_be_divided_is_refused_with_the_key_to_set():
    cpu, tight = torch.device("cpu"), 160 * 10**6
    assert not estimate(Wide(), cpu, tight).refusal
    assert "micro_batch_size" in estimate(Wide(), cpu, tight, micro_batch_size=64).refusal
    assert "micro_batch_size" in estimate(Wide(), cpu, host_bytes=tight).refusal
    assert not estimate(Wide(), cpu, host_bytes=tight, micro_batch_size=8).refusal
    assert "activation_checkpointing" in estimate(Wide(), cpu, 100 * 10**6).refusal


def test_a_pass_that_needs_values_leaves_the_weights_and_the_optimizer():
    found = estimate(Branching(), torch.device("cpu"))
    assert not found.refusal
    assert read_megabytes(found) == pytest.approx(3 * 24 * 512 * 513 * 4 / 1e6, rel=0.01)
