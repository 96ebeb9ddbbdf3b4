"""Budgets per step for bytes to and from the device, synchronizations and peak memory, on the stand-in."""

import gc
import os
from functools import partial
from itertools import count, islice
from math import ceil

import msgspec
import pytest
import torch
from torch.utils.data import DataLoader

from ripieno._shared.pass_sizes import read_pass_sizes
from ripieno.cluster.forkserver import ForkServer
from ripieno.orchestrator.engine.core.messages import Work
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runtime.workers.work_item_execution import make_executor, run_operation
from ripieno.orchestrator.runtime.workers.worker_launch import open_remote_pool
from ripieno.orchestrator.spec import Spec
from ripieno.testing.local_launcher import LocalProcesses
from ripieno.trainers import Context, Split, Weighted, fingerprint
from ripieno.trainers.errors import ModelChanged, NonFinite
from ripieno.trainers.gradient_exchange.backward_overlap import LocalGradient
from ripieno.trainers.gradient_exchange.gradient_averaging import average
from ripieno.trainers.gradient_exchange.process_group import Group
from ripieno.trainers.operations.all_reduce_replica import Replica, StepParams
from ripieno.trainers.operations.batch_gradient import GradientParams
from ripieno.trainers.operations.gradient_for_all_reduce import stream_gradient
from ripieno.trainers.tensors.device_transfer import copy_to_host, pin_for
from tests.support import standin
from tests.support.device_usage_task import FAULTS, USAGE, Clamping, Layers, read_steps

pytestmark = [pytest.mark.integration, pytest.mark.standin]

BATCH = 40
BATCH_BYTES = BATCH * (64 * 4 + 8)
SCALARS = 512  # bytes of the metrics and flags that a step reads
ADAMW = {"name": "adamw", "lr": 0.01}


def prepare(model, task=Layers):
    """Return the first weights, their size, and contexts on the CPU and on the device."""
    on_cpu, on_device = Context(task(), 0), Context(task(), 0, standin.get_device())
    weights = run_operation("init", {}, {"model": model}, on_cpu)[0]["weights"]
    on_device.model(model)
    return weights, sum(one.nbytes for name, one in weights.items() if name != "frozen"), on_cpu, on_device


def gradient_params(model, **more):
    return {"model": model, "epoch": 0, "block": 0, "batch_size": BATCH, **more}


def require_same_outputs(found, expected):
    assert {name: fingerprint(value) for name, value in found[0].items()} == {
        name: fingerprint(value) for name, value in expected[0].items()
    }
    assert found[1] == pytest.approx(expected[1], rel=1e-12)


@pytest.mark.parametrize("model", [{"depth": 50}, {"depth": 8, "frozen": 7}, {"depth": 8, "norm": True}])
def test_a_central_gradient_copies_the_trained_weights_once_each_way(model):
    weights, size, on_cpu, on_device = prepare(model)
    gradient = partial(run_operation, "gradient", {"weights": weights}, gradient_params(model))
    for _ in range(2):
        with standin.measure() as used:
            found = gradient(on_device)
        assert used.to_device_bytes == size + BATCH_BYTES
        assert size <= used.to_host_bytes <= size + SCALARS
        assert used.syncs <= 2
    require_same_outputs(found, gradient(on_cpu))


def test_copies_go_through_pinned_memory():
    device = standin.get_device()
    assert pin_for(torch.ones(3), device).is_pinned()
    assert copy_to_host({"one": torch.ones(3, device=device)})["one"].is_pinned()


def test_frozen_weights_from_a_checkpoint_move_once_and_are_restored_after_a_modification():
    model = {"depth": 3, "frozen": 3}
    weights, size, on_cpu, on_device = prepare(model)
    other = {**weights, "frozen.2.0.weight": torch.full((64, 64), 0.01)}
    moved = []
    for value in (other, {name: one.clone() for name, one in other.items()}, weights, weights):
        gradient = partial(run_operation, "gradient", {"weights": value}, gradient_params(model))
        with standin.measure() as used:
            found = gradient(on_device)
        moved.append(used.to_device_bytes - size - BATCH_BYTES)
        require_same_outputs(found, gradient(on_cpu))
    assert moved == [64 * 64 * 4, 0, 64 * 64 * 4, 0]
    on_device.model(model).module.eval()[1][0].bias.data.zero_()  # as an adapter that merges itself does
    require_same_outputs(gradient(on_device), gradient(on_cpu))


@pytest.mark.parametrize("frozen", [0, 2])
def test_a_parameter_that_the_forward_pass_modifies_is_named_also_at_the_retry(frozen):
    model = {"depth": 3, "frozen": frozen}
    weights, _, on_cpu, on_device = prepare(model, Clamping)
    request = msgspec.convert(params := gradient_params(model), GradientParams)
    with pytest.raises(ModelChanged, match=r"2\.0\.weight"):
        run_operation("gradient", {"weights": weights}, params, on_device)
    for context in (on_cpu, on_device):
        replica = Replica.load({"weights": weights}, context.device)
        for _ in range(2):
            with pytest.raises(ModelChanged, match=r"2\.0\.weight"):
                stream_gradient(request, replica.weights, context, LocalGradient(8))


class PartlyLabeled(Layers):
    """The loss weight is on the device, and is 0 for samples of high digits, whose mean is NaN."""

    below = 5

    def loss(self, model, batch):
        counted = batch[1] < self.below
        losses = torch.nn.functional.cross_entropy(model(batch[0]), batch[1], reduction="none")
        return Weighted((losses * counted).sum() / counted.sum(), counted.sum())


@pytest.mark.parametrize(("below", "micro_batch_size", "syncs"), [(5, None, 2), (9, 4, 2), (0, None, 3), (2, 4, 12)])
def test_loss_weights_on_the_device_give_the_values_of_the_cpu(below, micro_batch_size, syncs):
    PartlyLabeled.below = below
    weights, _, on_cpu, on_device = prepare({}, PartlyLabeled)
    params = gradient_params({}, micro_batch_size=micro_batch_size)
    for _ in range(2):  # the first weight of 0 is found late, and the work starts again
        with standin.measure() as used:
            found = run_operation("gradient", {"weights": weights}, params, on_device)
        require_same_outputs(found, run_operation("gradient", {"weights": weights}, params, on_cpu))
    assert used.syncs <= syncs


def make_work(kind, model, steps):
    common = {"model": model, "batch_size": BATCH, "optimizer": ADAMW}
    return common | {
        "local_steps": {"blocks": [[0, 0, steps]], "stop_after": steps, "clip_norm": 1.0},
        "trial": {"number": 0, "start": 0.0, "end": steps / 30, "validation": None, "clip_norm": 1.0},
        "local_update": {"client": "a", "simulated": None, "epochs": 1, "stop_after": steps},
    }[kind]  # fmt: skip


@pytest.mark.parametrize(
    ("kind", "state", "up"), [("local_steps", "inner", 3), ("trial", "optimizer", 3), ("local_update", "", 1)]
)
def test_work_of_several_steps_moves_the_model_once_and_then_only_batches(kind, state, up):
    model = {"depth": 12, "frozen": 2, "norm": True}
    weights, size, on_cpu, on_device = prepare(model)
    outputs, _ = run_operation(kind, {"weights": weights}, make_work(kind, model, 1), on_cpu)
    inputs, used = {"weights": weights, **({state: outputs[state]} if state else {})}, {}
    for steps in (2, 5):
        with standin.measure() as used[steps]:
            found = run_operation(kind, inputs, make_work(kind, model, steps), on_device)
    require_same_outputs(found, run_operation(kind, inputs, make_work(kind, model, 5), on_cpu))
    assert used[5].to_device_bytes - used[2].to_device_bytes == 3 * BATCH_BYTES
    assert used[5].to_host_bytes - used[2].to_host_bytes <= 3 * 24
    assert used[5].syncs == used[2].syncs <= 5
    assert used[2].to_device_bytes <= up * size + 2 * BATCH_BYTES
    assert used[2].to_host_bytes <= up * size + SCALARS


class Hooked(Layers):
    """Its model is in a reference cycle."""

    def model(self, **arguments):
        model = super().model(**arguments)
        model.register_forward_pre_hook(lambda *_: model.zero_grad())
        return model


@pytest.mark.parametrize("task", [Layers, Hooked])
def test_trials_leave_no_model_on_the_device(task):
    context = Context(task(), 0, standin.get_device())
    gc.disable()
    peaks = []
    for first, depth in enumerate([4, 4, 4, 3, 4, 4]):
        with standin.measure() as used:
            run_operation("trial", {}, make_work("trial", {"depth": depth}, 1) | {"first": first}, context)
        peaks.append(used.peak_bytes)
    assert max(peaks[2:]) <= peaks[1]


def train(folder, gpu, task="tests.support.device_usage_task:Layers", inject=None, **options):
    spec = {
        "task": task,
        "train": {"epochs": 0.5, "batch_size": BATCH, "optimizer": ADAMW, "evaluate_every": {"epochs": 9}, **options},
        "resources": {"per_worker": {"gpu": gpu}},
        "inject": inject or {},
        "tracking": {"enabled": False},
        "state": str(folder),
    }
    open_pool = partial(open_remote_pool, launcher=LocalProcesses(ForkServer.get_inherited()))
    outcome = start(Spec.model_validate(spec), open_pool=open_pool)
    assert outcome.outcome == "done", outcome.reason
    return outcome


WIDE = {"depth": 6, "width": 512}
WIDE_BYTES = 4 * (64 * 512 + 5 * 512 * 512 + 512 * 10)


@pytest.mark.parametrize(
    ("options", "syncs", "models"),
    [
        # Weights, two moments, and the gradient before and after it is flattened.
        ({"workers": 1, "model": WIDE, "clip_norm": 1.0, "quorum": "full"}, 2, 5.2),
        (
            {
                "workers": 1,
                "model": {"depth": 20, "frozen": 4, "norm": True},
                "average": {"lawa": {"every": {"rounds": 2}}},
            },
            2,
            None,
        ),
        ({"workers": 1, "model": {"depth": 20}, "local_steps": 2}, 3, None),
        ({"workers": 2, "model": {"depth": 20}, "quorum": "full", "epochs": 1}, 2, None),
        # Large enough to overlap the exchange with backward.
        ({"workers": 2, "model": {**WIDE, "frozen": 1, "norm": True}, "quorum": "full", "epochs": 1}, 2, None),
    ],
)
def test_a_step_of_the_collective_exchange_moves_only_the_batch(tmp_path, options, syncs, models):
    (usage := tmp_path / "usage").mkdir()
    os.environ[USAGE] = str(usage)
    on_device = train(tmp_path / "runs", 1, **options)
    steps = read_steps(usage)
    assert len(steps) >= 10
    for step in steps:
        assert BATCH_BYTES <= step.to_device_bytes <= BATCH_BYTES + 16
        assert step.to_host_bytes <= SCALARS
        assert step.syncs <= syncs
        assert models is None or step.peak_bytes <= models * WIDE_BYTES
    assert on_device.weights_sha256 == train(tmp_path / "runs", 0, **options, exchange="collective").weights_sha256


@pytest.mark.parametrize(
    ("quorum", "inject"),
    [("full", None), ({"static": {"k": 1}}, {"slow": {"worker": 1, "factor": 2}})],
    ids=["counted", "dropped"],
)
def test_the_memory_of_an_overlapped_pass_is_freed_without_the_garbage_collector(tmp_path, quorum, inject):
    (usage := tmp_path / "usage").mkdir()
    os.environ[USAGE] = str(usage)
    outcome = train(tmp_path / "runs", 1, inject=inject, workers=2, min_workers=2, model=WIDE, quorum=quorum, epochs=1)
    assert any(worker.late for worker in outcome.workers) == bool(inject)
    # Weights, two moments, the gradient, the mean, the buckets in flight, and the optimizer's temporaries.
    assert max(step.peak_bytes for step in read_steps(usage)) <= 8.5 * WIDE_BYTES


def test_faults_detected_at_the_all_reduce_never_reach_the_weights(tmp_path):
    os.environ[FAULTS] = str(tmp_path)
    options = {"workers": 3, "gradients_per_round": 3, "model": WIDE, "epochs": 0.7}
    faulty = train(tmp_path / "runs", 1, "tests.support.device_usage_task:Faulty", **options)
    assert "differ" in dict(faulty.rows)["warning"]
    assert faulty.weights_sha256 == train(tmp_path / "runs", 0, **options, exchange="collective").weights_sha256


def test_a_non_finite_streamed_gradient_fails_the_all_reduce():
    weights, _, _, context = prepare({}, Layers)
    replica, layout = Replica.load({"weights": weights}, context.device), context.model({}).layout
    context.model({}).trained[0].register_hook(lambda gradient: gradient * torch.inf)
    request, gradient = msgspec.convert(gradient_params({}), GradientParams), LocalGradient(len(layout.pieces))
    with standin.measure() as used:
        stream_gradient(request, replica.weights, context, gradient, lambda metrics: None)
    assert used.syncs == 1
    with pytest.raises(NonFinite):
        average(layout, replica.weights, {0: gradient}, [1.0], [1.0], Group(context.device))


def test_step_statistics_need_no_sync_and_lag_by_one_step():
    weights, _, on_cpu, on_device = prepare({})
    params = {"gradients": [0], "samples": [BATCH], "optimizer": ADAMW, "keep_mean": True, "model": {}}
    step, found = msgspec.convert({**params, "clip_norm": 1.0}, StepParams), {}
    for context in (on_cpu, on_device):
        replica, layout = Replica.load({"weights": weights}, context.device), context.model({}).layout
        measure = {"measure": replica.measure} if context is on_device else {}
        for block in range(3):
            request = msgspec.convert(gradient_params({}, block=block), GradientParams)
            stream_gradient(request, replica.weights, context, gradient := LocalGradient(len(layout.pieces)))
            mean = average(layout, replica.weights, {0: gradient}, [1.0], [1.0], Group(context.device), **measure)
            with standin.measure() as used:
                metrics = replica.step(mean, step, context.stepper({}, ADAMW), context)
            assert used.syncs == 0
            found.setdefault(context is on_device, []).append(metrics)
    late = ("checksum", "slice_norm2", "effective_learning_rate")
    for before, expected, metrics in zip(found[False], found[False][1:], found[True][1:], strict=False):
        assert {name: metrics[name] for name in expected} == pytest.approx(
            expected | {name: before[name] for name in late}
        )


def measure_periods(folder, verb, section, period):
    """Run a verb on one worker, and return the mean usage of a span of `period` steps, once the first has passed."""
    (usage := folder / "usage").mkdir()
    os.environ[USAGE] = str(usage)
    spec = {
        "task": "tests.support.device_usage_task:Layers",
        verb: {"workers": 1, **section},
        "resources": {"per_worker": {"gpu": 1}},
        "tracking": {"enabled": False},
        "state": str(folder / "runs"),
    }
    open_pool = partial(open_remote_pool, launcher=LocalProcesses(ForkServer.get_inherited()))
    outcome = start(Spec.model_validate(spec), open_pool=open_pool)
    assert outcome.outcome == "done", outcome.reason
    steps = read_steps(usage)
    periods = len(steps) // period - 1
    assert periods >= 2
    names = "to_device_bytes", "to_host_bytes", "syncs"
    return standin.Usage(*(sum(vars(step)[name] for step in steps[-periods * period :]) / periods for name in names))


@pytest.mark.parametrize("rule", [{}, {"aggregation": "fedavg"}], ids=["default", "fedavg"])
def test_a_round_of_twenty_clients_moves_a_quarter_of_a_model_for_each(tmp_path, rule):
    section = {"clients": 40, "clients_per_round": 20, "rounds": 4, "model": WIDE, "local": {"steps": 1}, **rule}
    used = measure_periods(tmp_path, "federate", section, period=20)
    assert used.to_device_bytes + used.to_host_bytes <= 0.25 * 20 * WIDE_BYTES


def test_a_trial_that_continues_on_its_worker_uploads_only_its_batches(tmp_path):
    section = {"method": "grid", "space": {"optimizer.lr": {"choice": [0.001]}}, "epochs": 4, "model": WIDE}
    section |= {"batch_size": 200, "optimizer": ADAMW, "confirm": None}
    used = measure_periods(tmp_path, "search", section, period=ceil(len(Layers().data(Split.TRAIN)) / 200))
    samples = sum(len(Layers().data(split)) for split in (Split.TRAIN, Split.VALIDATION))
    assert used.to_device_bytes <= samples * BATCH_BYTES / BATCH
    assert used.to_host_bytes <= 3.02 * WIDE_BYTES  # the weights and Adam's moments, from which a run resumes


class Segments:
    """The segments of trials, as a worker runs them. Each has 3 steps."""

    def __init__(self, model, optimizer=ADAMW):
        self.model, self.optimizer = model, optimizer
        self.values, self.ids, self.outputs = MemoryValues(), count(), {}

    def start_worker(self, device):
        return make_executor(self.values, Context(Layers(), 0, device))

    def run(self, execute, number, segment):
        params = make_work("trial", self.model, 3 * segment + 3) | {"optimizer": self.optimizer, "validation": 100}
        params |= {"number": number, "start": segment / 10}
        inputs = self.outputs.get((number, segment - 1), {})
        self.outputs[number, segment], metrics = execute(Work(next(self.ids), 0, "trial", inputs, params))
        return {name: self.values.get(ref) for name, ref in self.outputs[number, segment].items()}, metrics


@pytest.mark.parametrize(
    "optimizer",
    [
        ADAMW,
        {"name": "sgd", "lr": 0.1, "momentum": 0.9},
        {"name": "nadam"},
        {"name": "torch.optim:RMSprop", "lr": 0.01},
    ],
)
def test_a_trial_gives_the_values_of_new_workers_whether_it_continues_moves_repeats_or_takes_turns(optimizer):
    model = {"depth": 3, "frozen": 1, "norm": True}
    expected, found = Segments(model, optimizer), Segments(model, optimizer)
    workers = [found.start_worker(standin.get_device()) for _ in range(2)]
    for worker, *step in [(0, 0, 0), (0, 0, 1), (0, 0, 1), (1, 0, 2), (0, 1, 0), (0, 0, 3), (0, 1, 1), (0, 1, 2)]:
        new_worker = expected.start_worker(standin.get_device())
        require_same_outputs(found.run(workers[worker], *step), expected.run(new_worker, *step))


def test_trials_take_the_memory_of_one_plain_loop():
    device = standin.get_device()
    with standin.measure() as plain:
        model = Layers().model(**WIDE).to(device)
        optimizer = torch.optim.AdamW(model.parameters())
        for inputs, targets in islice(DataLoader(Layers().data(Split.TRAIN), BATCH), 2):
            torch.nn.functional.cross_entropy(model(inputs.to(device)), targets.to(device)).backward()
            optimizer.step()
            optimizer.zero_grad()
    del model, optimizer
    gc.collect()
    segments = Segments(WIDE)
    execute = segments.start_worker(device)
    with standin.measure() as used:
        for step in [(0, 0), (0, 1), (1, 0), (2, 0), (0, 2), (1, 1), (1, 2)]:
            segments.run(execute, *step)
    assert used.peak_bytes <= 1.1 * plain.peak_bytes


def test_other_work_gets_the_memory_that_a_trial_has_kept():
    segments = Segments(WIDE)
    execute = segments.start_worker(standin.get_device())
    segments.run(execute, 0, 0)
    expected = segments.run(execute, 0, 1)
    segments.run(execute, 0, 0)
    standin.state.memory_fraction = (standin.state.allocated_bytes + 1000) / (80 << 30)
    params = {"model": WIDE, "split": "validation", "start": 0, "count": 100}
    _, metrics = execute(Work(100, 0, "evaluate", {"weights": segments.outputs[0, 1]["weights"]}, params))
    assert not read_pass_sizes(metrics)
    standin.state.memory_fraction = 1.0
    require_same_outputs(segments.run(execute, 0, 1), expected)


class TensorMetrics(Layers):
    def metrics(self, model, batch):
        outputs = model(batch[0])
        return {"top": outputs.max(), "low": Weighted(outputs.min(), (batch[1] < 5).sum()), "none": None}


@pytest.mark.parametrize("task", [Layers, PartlyLabeled, TensorMetrics])
def test_an_evaluation_waits_once_for_each_batch(task):
    weights, _, on_cpu, on_device = prepare({}, task)
    params = {"model": {}, "split": "train", "start": 0, "count": 4 * on_device.evaluation_batch}
    for _ in range(2):
        with standin.measure() as used:
            found = run_operation("evaluate", {"weights": weights}, params, on_device)
    require_same_outputs(found, run_operation("evaluate", {"weights": weights}, params, on_cpu))
    assert used.syncs <= 4
