"""Steps that do not wait for the stand-in GPU: their cost beside a plain loop's, and the faults that they find late."""

import os
from functools import cache, partial
from statistics import fmean

import pytest
import torch

from ripieno.cluster.forkserver import ForkServer
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runtime.workers.work_item_execution import run_operation
from ripieno.orchestrator.runtime.workers.worker_launch import open_remote_pool
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.train.strategy import lease_messages
from ripieno.testing.local_launcher import LocalProcesses
from ripieno.trainers import Context, fingerprint
from ripieno.trainers.data.batch_collation import move_batch
from ripieno.trainers.optimizing.functional_optimizer import Stepper
from ripieno.trainers.tasks.task_on_device import view_on_device
from ripieno.trainers.tensors.device_transfer import Backlog
from ripieno.trainers.weights.flat_parameter_layout import Layout
from tests.support import standin
from tests.support.device_usage_task import USAGE, Layers, read_steps
from tests.support.late_read_tasks import MARKED, Holding, Numbered, Poisoned, Teaching, Unlabeled

pytestmark = [pytest.mark.integration, pytest.mark.standin]

ADAMW = {"name": "adamw", "lr": 0.01}
BATCH = 8
TASKS = "tests.support.late_read_tasks"


class Rows:
    """An observer that keeps the metrics of each step."""

    def __init__(self):
        self.by_step = {}

    def observe(self, batch, actions):
        self.by_step |= {row.step: row.metrics for row in actions.rows if "gradient_norm" in row.metrics}


def train(folder, gpu, task, rows=None, **options):
    defaults = {"workers": 1, "epochs": 1, "batch_size": BATCH, "optimizer": ADAMW, "exchange": "collective"}
    spec = {
        "task": task,
        "train": {**defaults, "evaluate_every": {"epochs": 9}, **options},
        "resources": {"per_worker": {"gpu": gpu}},
        "tracking": {"enabled": False},
        "state": str(folder),
    }
    open_pool = partial(open_remote_pool, launcher=LocalProcesses(ForkServer.get_inherited()))
    return start(Spec.model_validate(spec), open_pool=open_pool, observers=[rows] if rows else [])


def measure_plain_step(model):
    device, task = standin.get_device(), Layers()
    module = task.model(**model).to(device)
    optimizer = torch.optim.AdamW([parameter for parameter in module.parameters() if parameter.requires_grad])
    batch = next(iter(torch.utils.data.DataLoader(task.data("train"), BATCH)))
    for _ in range(2):
        with standin.measure() as used:
            task.loss(module, [part.to(device) for part in batch]).backward()
            optimizer.step()
            optimizer.zero_grad()
    return used


@pytest.mark.parametrize(
    ("model", "micro_batch_size"),
    [
        ({"depth": 2, "width": 256}, None),
        ({"depth": 6, "width": 1024, "frozen": 6}, None),
        ({"depth": 2, "norm": True}, 4),
    ],
    ids=["trained", "frozen base", "micro-batches"],
)
def test_a_single_workers_step_neither_waits_nor_reads_much_more_than_a_plain_loop(tmp_path, model, micro_batch_size):
    plain = measure_plain_step(model)
    (usage := tmp_path / "usage").mkdir()
    os.environ[USAGE] = str(usage)
    lease_messages.LEASE_S = 30.0  # in the usual 2 s, the stand-in takes far fewer steps than a GPU
    options = {"model": model, "micro_batch_size": micro_batch_size, "epochs": 2}
    task = "tests.support.device_usage_task:Layers"
    on_device = train(tmp_path / "runs", 1, task, found := Rows(), **options)
    passes = BATCH // (micro_batch_size or BATCH)
    steady = read_steps(usage)[64 * passes :]  # the first leases have only a few steps
    assert len(steady) > 200
    assert passes * fmean(step.syncs for step in steady) <= 0.1
    if micro_batch_size is None:
        assert fmean(step.read_bytes for step in steady) <= 1.15 * plain.read_bytes

    on_cpu = train(tmp_path / "runs", 0, task, expected := Rows(), **options)
    assert on_device.weights_sha256 == on_cpu.weights_sha256
    assert found.by_step.keys() == expected.by_step.keys()
    for step, metrics in expected.by_step.items():
        assert found.by_step[step] == pytest.approx(metrics, rel=1e-4)


@pytest.mark.parametrize(
    ("task", "options"),
    [("Poisoned", {}), ("Thawing", {"model": {"frozen": 1}})],
)
def test_a_fault_that_is_found_late_fails_the_run_at_the_step_and_for_the_reason_of_the_cpu(tmp_path, task, options):
    on_device = train(tmp_path, 1, f"{TASKS}:{task}", found := Rows(), **options)
    on_cpu = train(tmp_path, 0, f"{TASKS}:{task}", expected := Rows(), **options)
    assert on_device.outcome == on_cpu.outcome == "failed"
    assert on_device.reason.rpartition("worker-0")[2] == on_cpu.reason.rpartition("worker-0")[2]
    assert found.by_step.keys() == expected.by_step.keys()
    assert len(found.by_step) > 4


@pytest.mark.parametrize("micro_batch_size", [None, 4])
def test_a_batch_without_targets_leaves_the_weights_of_the_cpu(tmp_path, micro_batch_size):
    options = {"micro_batch_size": micro_batch_size, "model": {"norm": True}, "epochs": 2}
    on_device, on_cpu = (train(tmp_path, gpu, f"{TASKS}:Unlabeled", **options) for gpu in (1, 0))
    assert on_device.outcome == "done", on_device.reason
    assert on_device.weights_sha256 == on_cpu.weights_sha256


def test_a_buffer_that_a_pass_assigns_brings_no_graph_into_the_next_step(tmp_path):
    on_device, on_cpu = (train(tmp_path, gpu, f"{TASKS}:Centered", batch_size=40) for gpu in (1, 0))
    assert on_device.outcome == "done", on_device.reason
    assert on_device.weights_sha256 == on_cpu.weights_sha256


def test_workers_that_share_a_gpu_exchange_only_gradients_and_get_the_weights_of_the_cpu(tmp_path):
    (usage := tmp_path / "usage").mkdir()
    os.environ[USAGE] = str(usage)
    model = {"depth": 4, "width": 512, "norm": True}
    options = {"workers": 2, "min_workers": 2, "quorum": "full", "model": model, "batch_size": 64}
    task = "tests.support.device_usage_task:Layers"
    on_device = train(tmp_path / "runs", 0.5, task, exchange="auto", **options)
    assert on_device.weights_sha256 == train(tmp_path / "runs", 0, task, **options).weights_sha256
    size_bytes = sum(parameter.nbytes for parameter in Layers().model(**model).parameters())
    steps = read_steps(usage)
    assert len(steps) >= 10
    for step in steps:
        assert max(step.to_device_bytes, step.to_host_bytes) < 1.1 * size_bytes
        assert step.peak_bytes > 3 * size_bytes  # with Adam's two moments


WORK = {
    "trial": {"number": 0, "start": 0.0, "end": 2.0, "validation": None},
    "local_update": {"client": "a", "simulated": None, "epochs": 2, "proximal": 0.1},
    "local_steps": {"blocks": [[0, 0, 50], [1, 0, 50]], "stop_after": 100},
}


def run_on_both(task, kind, **options):
    """Return the results on the device and on the CPU, and what the first used."""
    on_cpu, on_device = Context(task(), 0), Context(task(), 0, standin.get_device())
    weights = run_operation("init", {}, {"model": {}}, on_cpu)[0]["weights"]
    params = {"model": {}, "batch_size": BATCH, "optimizer": ADAMW, **WORK[kind], **options}
    on_device.model({})
    with standin.measure() as used:
        found = run_operation(kind, {"weights": weights}, params, on_device)
    return found, run_operation(kind, {"weights": weights}, params, on_cpu), used


def require_same(found, expected):
    assert {name: fingerprint(value) for name, value in found[0].items()} == {
        name: fingerprint(value) for name, value in expected[0].items()
    }
    assert found[1] == pytest.approx(expected[1], rel=1e-9)


@pytest.mark.parametrize("kind", WORK)
@pytest.mark.parametrize(("task", "micro_batch_size"), [(Numbered, None), (Layers, 4)])
def test_trials_and_clients_wait_once_in_ten_steps_at_most(kind, task, micro_batch_size):
    found, expected, used = run_on_both(task, kind, micro_batch_size=micro_batch_size)
    require_same(found, expected)
    steps = 100 if kind == "local_steps" else 2 * len(task().data("train")) / BATCH
    assert used.syncs <= 0.1 * steps + 3  # the weights and the optimizer's state are downloaded once


@pytest.mark.parametrize("kind", WORK)
@pytest.mark.parametrize("micro_batch_size", [None, 4])
def test_trials_and_clients_skip_a_pass_without_targets_as_on_the_cpu(kind, micro_batch_size):
    require_same(*run_on_both(Unlabeled, kind, micro_batch_size=micro_batch_size)[:2])


class Counting(Poisoned):
    """It counts the passes after the NaN. With `is_strict`, it fails on the weights that the NaN has left."""

    later = -1
    is_strict = False

    def loss(self, model, batch):
        Counting.later += Counting.later >= 0 or bool((batch[2] == MARKED).any())
        if self.is_strict and Counting.later > 0:
            raise ValueError("the logits are NaN")
        return super().loss(model, batch)


@pytest.mark.parametrize("is_strict", [False, True])
def test_a_trial_notices_a_nan_within_16_steps_and_delivers_no_weights(is_strict):
    Counting.is_strict = is_strict
    params = {"model": {}, "batch_size": BATCH, "optimizer": ADAMW, **WORK["trial"]}
    results = []
    for device in (torch.device("cpu"), standin.get_device()):
        Counting.later = -1
        results.append(run_operation("trial", {}, params, Context(Counting(), 0, device)))
    assert 0 < Counting.later <= 16
    assert results[0] == results[1] == ({}, {"diverged": 1.0, "samples": results[0][1]["samples"]})


def test_a_batch_reaches_the_device_with_its_memory_format():
    images = torch.randn(2, 3, 4, 5).to(memory_format=torch.channels_last)
    batch = [images, torch.arange(3).expand(2, 3), torch.randn(4, 6)[::2, 1:3]]
    for moved, part in zip(move_batch(batch, standin.get_device()), batch, strict=True):
        assert moved.stride() == part.to(standin.get_device()).stride()
        assert torch.equal(moved.cpu(), part)


def test_a_backlog_returns_each_step_once_in_order_and_within_16_steps():
    backlog, known = Backlog(), []
    for step in range(100):
        on_device = {"square": torch.tensor(step**2).to(standin.get_device())} if step % 7 else {}
        known += backlog.add(step, {"half": step / 2, **on_device})
        assert len(known) >= step + 1 - 16
    known += backlog.drain()
    assert known == [(step, {"half": step / 2, **({"square": step**2} if step % 7 else {})}) for step in range(100)]


def test_what_a_task_holds_follows_the_model_and_its_data_stay_on_the_host():
    params = {"model": {}, "batch_size": BATCH, "optimizer": ADAMW, **WORK["trial"], "validation": 0}
    results = []
    for device in (torch.device("cpu"), standin.get_device()):
        torch.manual_seed(0)
        with standin.measure() as used:
            results.append(run_operation("trial", {}, params, context := Context(task := Holding(), 0, device)))
    require_same(*results)
    assert used.peak_bytes < task.inputs.nbytes
    assert len(context.dataset("test")) == 200  # loaded after the loss has used the same mean
    require_same(results[0], run_operation("trial", {}, params, context.to(torch.device("cpu"))))


def test_data_may_use_a_module_that_the_loss_has_moved():
    params = {"model": {}, "batch_size": 50, "optimizer": ADAMW, **WORK["trial"], "validation": 0}
    results = []
    for device in (torch.device("cpu"), standin.get_device()):
        torch.manual_seed(0)
        context = Context(Teaching(), 0, device)
        run_operation("trial", {}, params, context)
        labels = context.dataset("test").tensors[1].tolist()
        results.append((run_operation("trial", {}, params, context), labels))
    require_same(results[0][0], results[1][0])
    assert results[0][1] == results[1][1]


def test_a_task_keeps_its_cached_methods_and_is_not_finalized_while_it_runs():
    events = []

    class Opening(Numbered):
        @cache  # noqa: B019
        def open(self):
            events.append("opened")

        def collate(self, samples):
            self.open()
            return super().collate(samples)

        def __del__(self):
            events.append("closed")

    context = Context(Opening(), 0, standin.get_device())
    for split in ("train", "validation"):
        context.batch(split, torch.arange(4))
        context.to(torch.device("cpu")).batch(split, torch.arange(4))
    assert events == ["opened"]


def test_what_first_moves_under_vmap_serves_later_passes():
    gradients = []
    for device in (torch.device("cpu"), standin.get_device()):
        torch.manual_seed(0)
        task = view_on_device(Holding(), device)
        model = torch.nn.Linear(64, 10).to(device)
        inputs, targets = (part[:4].unsqueeze(1).to(device) for part in task.data("train").tensors)
        differentiate = torch.func.vmap(torch.func.grad(lambda *batch: task.loss(model, batch)))  # noqa: B023
        gradients += [differentiate(inputs, targets).cpu() for _ in range(2)]
    for gradient in gradients:
        torch.testing.assert_close(gradient, gradients[0])


def test_a_step_in_place_returns_the_state_that_a_scheduled_momentum_creates():
    layout = Layout.from_module(torch.nn.Linear(3, 2))
    results = []
    for device in (torch.device("cpu"), standin.get_device()):
        stepper = Stepper(layout, {"name": "sgd", "lr": 0.5}, on_cpu=device.type == "cpu")
        flat, gradient, state = *torch.ones(2, layout.size, device=device), {}
        for momentum in (0.0, 0.0, 0.5, 0.5, 0.5):
            state = stepper.step(flat, gradient, state, options={"momentum": momentum}, out=state, in_place=True)
        results.append({name: tensor.tolist() for name, tensor in {"flat": flat, **state}.items()})
    assert results[0] == results[1]


class Caching(Numbered):
    """Its loss keeps a tensor on the host for each batch size."""

    def __init__(self):
        self.ramps = {}

    def loss(self, model, batch):
        size = len(batch[0])
        if size not in self.ramps:
            self.ramps[size] = torch.linspace(1, 2, size)
        losses = torch.nn.functional.cross_entropy(model(batch[0]), batch[1], reduction="none")
        return (losses * self.ramps[size].to(losses.device)).mean()


def test_a_loss_may_fill_a_cache_with_tensors_on_the_host():
    require_same(*run_on_both(Caching, "trial", batch_size=150)[:2])
