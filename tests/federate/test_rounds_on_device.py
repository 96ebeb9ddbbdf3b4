"""A federation keeps its models on the GPU: what crosses to the host, and that no result depends on what is kept."""

import gc

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from ripieno import get_federated_client
from ripieno.orchestrator.engine.core.messages import AGGREGATOR, ON_HOST, Assignment, Result
from ripieno.orchestrator.engine.tensor_store.garbage_collection_roots import make_reproducible
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.event_loop import run_event_loop
from ripieno.orchestrator.engine.worker_pools.pending_request_timeouts import OutstandingAssignments
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.runtime.workers.work_item_execution import make_executor
from ripieno.orchestrator.spec import Spec
from ripieno.trainers import Context, Split, Task, fingerprint, make_deterministic
from ripieno.trainers.tensors import kept_values
from tests.support import standin
from tests.support.digits_runs import make_deterministic_pool

pytestmark = [pytest.mark.integration, pytest.mark.standin(cpu_rng=True)]

WIDTH, BATCH = 512, 8
MODEL_BYTES = 4 * (4 * WIDTH + 2 * WIDTH * WIDTH + 3 * WIDTH)
SGD = {"name": "sgd", "lr": 0.05, "momentum": 0.5}
UNEVEN = {"clients": 8, "clients_per_round": 4, "partition": {"dirichlet": {"alpha": 1.0}}, "model": {"width": 16}}
"""The sizes of the sampled clients differ, so the server scales their updates."""


class Points(Task):
    def model(self, width: int = WIDTH):
        hidden = [nn.Linear(width, width), nn.Tanh(), nn.Linear(width, width), nn.Tanh()]
        return nn.Sequential(nn.Linear(4, width), nn.BatchNorm1d(width), *hidden, nn.Linear(width, 3))

    def data(self, split):
        inputs = torch.randn(160, 4, generator=torch.Generator().manual_seed(list(Split).index(split)))
        return TensorDataset(inputs, inputs[:, :3].argmax(1))


class Run:
    """A federation in this process, with the decisions of a run on GPUs. The aggregator is on the CPU."""

    def __init__(self, device=None, task=Points, gpu=1, before_work=lambda run, work: None, **section):
        make_deterministic(1)
        local = {"batch_size": BATCH, "optimizer": SGD, "drop_last": True}
        section = {"workers": 1, "rounds": 3, "local": local, "proxy": {"samples": 48}, **section}
        spec = Spec.model_validate({"task": "a:B", "federate": section, "resources": {"per_worker": {"gpu": gpu}}})
        self.values, self.device, self.task = MemoryValues(), device or standin.get_device(), task
        self.replace_worker()
        self.done, self.rows = [], []
        on_cpu = make_executor(self.values, Context(task(), 0))

        def execute(work):
            before_work(self, work)
            outputs, metrics = (on_cpu if work.place.role == AGGREGATOR else self.execute)(work)
            self.done.append((work, Result(work.id, 1, "", outputs, metrics, 0.0, 0.0)))
            return outputs, metrics

        core = build_core(spec, ready=True)
        for _, actions in run_event_loop(core, make_deterministic_pool(spec.section.max_worker_count, execute)):
            self.rows += [row.metrics for row in actions.rows if "round" in row.metrics]
            for failure in filter(None, (one.result.failure for one in actions.completed)):
                raise AssertionError(f"{failure.message}\n{failure.traceback}")
        self.weights = dict(self.values.get(core.strategy.model.weights))
        del self.execute

    def replace_worker(self):
        self.execute = make_executor(self.values, Context(self.task(), 0, self.device))

    def require_replayable(self):
        """Check that a new worker, which repeats all work, gets the bits of every stored value."""
        values = MemoryValues()
        execute = make_executor(values, Context(self.task(), 0, self.device))
        for work, result in self.done:
            for ref in execute(make_reproducible(work, result))[0].values():
                assert fingerprint(values.get(ref)) == fingerprint(self.values.get(ref)), ref


@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize(
    "section",
    [
        {},
        {"aggregation": "fedavg"},
        {"aggregation": "fednova"},
        {"aggregation": "scaffold"},
        {"aggregation": "feddyn"},
        {"aggregation": "fedprox", "server_optimizer": {"name": "sgd", "lr": 0.5, "momentum": 0.5}},
    ],
    ids=lambda section: section.get("aggregation", "default"),
)
def test_the_weights_and_metrics_are_those_of_a_run_on_cpus(section, workers):
    expected = Run(torch.device("cpu"), gpu=0, **UNEVEN, **section)
    found = Run(workers=workers, **UNEVEN, **section)
    torch.testing.assert_close(found.weights, expected.weights, rtol=1e-4, atol=1e-5)
    for row, expected_row in zip(found.rows, expected.rows, strict=True):
        row.pop("coherence"), expected_row.pop("coherence")  # that of a mean is weighted
        assert row == pytest.approx(expected_row, rel=1e-3, abs=1e-5)


@pytest.mark.parametrize("rule", ["learned_step", "fedavg"])
def test_a_worker_that_is_lost_before_each_server_step_changes_no_bit(rule):
    def lose_worker(run, work):
        if work.kind == "combine":
            run.replace_worker()

    expected = Run(aggregation=rule, **UNEVEN)
    assert fingerprint(Run(aggregation=rule, before_work=lose_worker, **UNEVEN).weights) == fingerprint(
        expected.weights
    )
    expected.require_replayable()


def test_a_learned_step_does_not_depend_on_where_the_updates_are():
    expected = fingerprint(Run(**UNEVEN).weights)
    assert fingerprint(Run(workers=2, **UNEVEN).weights) == expected
    kept_values.UPDATES_SHARE = 2 * 4 * 700 / (80 << 30)  # room for two of the four
    assert fingerprint(Run(**UNEVEN).weights) == expected


def measure_peak_bytes(**section):
    gc.collect()
    with standin.measure() as used:
        Run(rounds=2, **section)
    return used.peak_bytes


def measure_plain_peak_bytes():
    """Return the peak of FedAvg with the global model and the sum on the device."""
    gc.collect()
    device, task = standin.get_device(), Points()
    with standin.measure() as used:
        model = task.model().to(device)
        weights = [tensor for tensor in model.state_dict().values() if tensor.is_floating_point()]
        start, total = [tensor.clone() for tensor in weights], [torch.zeros_like(tensor) for tensor in weights]
        torch._foreach_copy_(weights, start)
        optimizer = torch.optim.SGD(model.parameters(), SGD["lr"], SGD["momentum"])
        for samples in torch.arange(2 * BATCH).split(BATCH):
            inputs, targets = (part.to(device) for part in task.data(Split.TRAIN)[samples])
            nn.functional.cross_entropy(model(inputs), targets).backward()
            optimizer.step()
            optimizer.zero_grad()
        torch._foreach_add_(total, weights)
    return used.peak_bytes


@pytest.mark.parametrize("clients", [2, 10])
def test_fedavg_takes_the_memory_of_a_plain_loop_with_any_number_of_clients(clients):
    assert measure_peak_bytes(aggregation="fedavg", clients=clients) <= 1.1 * measure_plain_peak_bytes()


def test_the_updates_of_a_learned_step_take_a_bounded_part_of_the_memory():
    kept_values.UPDATES_SHARE = 3.5 * MODEL_BYTES / (80 << 30)
    assert measure_peak_bytes(clients=10) <= measure_peak_bytes(clients=5) + MODEL_BYTES / 10


@pytest.mark.parametrize(("rule", "models"), [("fedavg", 4.2), ("scaffold", 4.7), ("learned_step", 4.2)])
def test_a_lack_of_memory_gives_up_what_is_kept_and_divides_no_batch(rule, models):
    expected = Run(aggregation=rule, clients=4, rounds=2)
    gc.collect()
    standin.state.memory_fraction = models * MODEL_BYTES / (80 << 30)
    found = Run(aggregation=rule, clients=4, rounds=2)
    assert not any(make_reproducible(work, result).params.get("pass_sizes") for work, result in found.done)
    if rule == "learned_step":  # its products round differently on the host
        torch.testing.assert_close(found.weights, expected.weights, rtol=1e-4, atol=1e-5)
    else:
        assert fingerprint(found.weights) == fingerprint(expected.weights)
    assert rule == "scaffold" or all(ON_HOST in result.metrics for work, result in found.done if work.kind == "combine")
    standin.state.memory_fraction = 1.0
    found.require_replayable()


def test_a_server_step_has_the_time_to_train_its_clients_again():
    work = next(work for work, _ in Run(**UNEVEN).done if work.kind == "combine")
    outstanding = OutstandingAssignments(lambda: 0.0, hard_deadline_s=10.0)
    outstanding.add(Assignment(work, "worker-0", 1))
    assert outstanding.find_next_due_s() == 10.0 * (1 + UNEVEN["clients_per_round"])


def test_joined_copies_have_the_shapes_and_values_of_the_tensors():
    tensors = {"count": torch.tensor(3), "empty": torch.ones(0, 3), "large": torch.randn(200, 100).T}
    tensors |= {"mean": torch.randn(2, 3).T, "mask": torch.tensor([True, False])}
    on_device = kept_values.copy_joined(tensors, standin.get_device())
    assert fingerprint(kept_values.download_joined(on_device)) == fingerprint(tensors)


class Overflowing(Points):
    """Client 1 ends with finite parameters and an infinite buffer."""

    def loss(self, model, batch):
        if model.training and get_federated_client().id == "1":
            model[1].running_var.data.fill_(torch.inf)
        return super().loss(model, batch)


def test_a_client_with_an_infinite_buffer_stays_out_of_the_sum():
    section = {"task": Overflowing, "aggregation": "fedavg", "clients": 4, "model": {"width": 16}}
    expected = Run(torch.device("cpu"), gpu=0, **section)
    torch.testing.assert_close(Run(**section).weights, expected.weights, rtol=1e-4, atol=1e-5)
