"""A client's local epochs equal a plain loop on its samples, with SCAFFOLD's correction if requested."""

from __future__ import annotations

import pickle
from dataclasses import replace
from itertools import count
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from ripieno.testing.example_tasks import ADAMW, ARCHITECTURES, SGD, Digits
from ripieno.testing.federated_rounds import PLAIN_SGD, Federation
from ripieno.trainers import Context, Split, decode, encode, fingerprint, run_kind, unflatten
from ripieno.trainers.data.client_partition import Dirichlet
from ripieno.trainers.errors import ClientDiverged, OptimizerInvalid, PartitionImpossible
from ripieno.trainers.operations.federate.local_client_training import get_update_schema
from ripieno.trainers.training.local_training_results import count_effective_steps
from ripieno.trainers.training.subset_loader import SubsetLoader
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

FEDAVG = {"name": "fedavg"}


def load_epoch(data: SubsetLoader, epoch: int):
    return ((len(indices), data.context.batch(data.split, indices)) for indices in data.steps(epoch))


def own_samples(federation: Federation, client: int) -> torch.Tensor:
    """The indices that a client trained on in the work before."""
    return federation.context.clients(Dirichlet(federation.clients, 1, federation.alpha, 5))[client]


@pytest.mark.parametrize("optimizer", [PLAIN_SGD, SGD, ADAMW], ids=["plain", "momentum", "adamw"])
@pytest.mark.parametrize("architecture", ["mlp", "cnn", "batch norm"])
@pytest.mark.slow
def test_a_local_update_equals_the_plain_loop_bit_for_bit(architecture: str, optimizer: dict[str, Any]) -> None:
    federation = Federation(FEDAVG, architecture=architecture, optimizer=optimizer, epochs=3)
    outputs, metrics = federation.local_update(2)
    context = federation.context.for_work(federation.work_id)
    model = unflatten(ARCHITECTURES[architecture](), federation.weights)
    options = {name: value for name, value in optimizer.items() if name != "name"}
    live = {"sgd": torch.optim.SGD, "adamw": torch.optim.AdamW}[optimizer["name"]](model.parameters(), **options)
    data = SubsetLoader(context, Split.TRAIN, own_samples(federation, 2), 64)
    steps, last = 0, []
    for epoch in range(3):
        for size, batch in load_epoch(data, epoch):
            live.zero_grad()
            loss = Digits().loss(model, batch)
            torch.autograd.backward(loss)
            live.step()
            steps += 1
            last += [loss.item()] * size if epoch == 2 else []
    ours = unflatten(ARCHITECTURES[architecture](), outputs["update"])
    assert fingerprint(ours.state_dict()) == fingerprint(model.state_dict())
    assert metrics["steps"] == steps
    assert metrics["samples"] == len(own_samples(federation, 2)) == len(last)
    assert metrics["loss"] == pytest.approx(sum(last) / len(last), rel=1e-9)
    moved = (outputs["update"][PARAMETERS].double() - federation.weights[PARAMETERS].double()).norm().item()
    assert metrics["update_norm"] == pytest.approx(moved, rel=1e-9)


def test_an_interrupted_client_equals_one_limited_to_as_many_steps() -> None:
    federation, checks = Federation(FEDAVG), count(1)
    params: dict[str, Any] = {"client": "ann", "simulated": None, "epochs": 2, "batch_size": 64, "optimizer": SGD}
    params |= {"model": federation.arguments}
    inputs, context = {"weights": federation.weights}, federation.context.for_work(9)
    stopped = run_kind("local_update", inputs, params, replace(context, interrupted=lambda: next(checks) == 5))
    interrupted = run_kind("local_update", inputs, {**params, "stop_after": 5}, context)
    assert stopped[1] == interrupted[1]
    assert (interrupted[1]["steps"], interrupted[1]["weight"], interrupted[1]["samples"]) == (5, 320, 1300)
    assert fingerprint(stopped[0]["update"]) == fingerprint(interrupted[0]["update"])


def test_federated_averaging_over_one_client_is_its_local_training_bit_for_bit() -> None:
    federated, alone = (Federation(FEDAVG, clients=1, architecture="batch norm") for _ in range(2))
    federated.round([0])
    outputs, metrics = alone.local_update(0)
    assert metrics["samples"] == 1300
    assert fingerprint(federated.weights) == fingerprint(outputs["update"])


@pytest.mark.parametrize("control", ["", "scaffold"])
def test_a_site_trains_on_all_its_data_and_matches_the_declared_schema(control: str) -> None:
    federation = Federation(FEDAVG)
    params = {
        "client": "ann", "simulated": None, "epochs": 1, "batch_size": 64, "optimizer": PLAIN_SGD, "control": control,
    }  # fmt: skip
    outputs, metrics = federation.run("local_update", {"weights": federation.weights}, params)
    declared = get_update_schema(params)
    assert outputs.keys() == declared.outputs.keys()
    assert declared.metrics <= metrics.keys() <= declared.metrics | declared.optional_metrics
    assert metrics["samples"] == 1300
    assert metrics["steps"] == 21


@pytest.mark.parametrize("architecture", ["mlp", "dropout"])
def test_equal_work_gives_equal_bits_whatever_the_process_did_before(architecture: str) -> None:
    fresh, used = (Federation(FEDAVG, architecture=architecture) for _ in range(2))
    used.local_update(3)
    used.round([1, 2])
    used.weights, used.work_id = fresh.weights, fresh.work_id
    one, other = fresh.local_update(0), used.local_update(0)
    assert fingerprint(one[0]["update"]) == fingerprint(other[0]["update"])
    assert one[1] == other[1]


def test_no_input_is_modified() -> None:
    federation = Federation({"name": "scaffold"}, architecture="batch norm")
    federation.round([0, 1])
    federation.weights = decode(b"".join(encode(federation.weights)))
    federation.server = decode(b"".join(encode(federation.server)))
    federation.states = {client: decode(b"".join(encode(state))) for client, state in federation.states.items()}
    given_values = [federation.weights, federation.server, *federation.states.values()]
    before = [fingerprint(value) for value in given_values]
    federation.local_update(0)
    assert [fingerprint(value) for value in given_values] == before


def test_optimizer_state_does_not_outlive_the_work_item() -> None:
    federation = Federation(FEDAVG, optimizer=SGD)
    first, _ = federation.local_update(0)
    federation.work_id -= 1
    again, _ = federation.local_update(0)
    assert fingerprint(first["update"]) == fingerprint(again["update"])


@given(st.integers(2, 80), st.integers(1, 40), st.integers(0, 3))
def test_an_epoch_has_each_sample_once_and_no_single_sample_batch(samples: int, batch_size: int, epoch: int) -> None:
    indices = torch.arange(100, 100 + samples)
    context = Context(Digits(), seed=5)
    data = SubsetLoader(context, Split.TRAIN, indices, batch_size)
    sizes = [size for size, _ in load_epoch(data, epoch)]
    assert sum(sizes) == samples
    assert all(size == batch_size for size in sizes[:-1]) or sizes[-1] > batch_size
    assert batch_size == 1 or min(sizes) > 1
    assert max(sizes) <= batch_size + 1


def test_the_sample_order_differs_by_epoch_and_work_item() -> None:
    context = Context(Digits(), seed=5)
    orders = [
        load_epoch(SubsetLoader(context.for_work(work), Split.TRAIN, torch.arange(50), 50), epoch)
        for work, epoch in ((1, 0), (1, 1), (2, 0))
    ]
    labels = [next(order)[1][1].tolist() for order in orders]
    assert len({tuple(order) for order in labels}) == 3


@pytest.mark.parametrize("lr", [1e20, 1e30])
def test_a_diverged_client_raises_a_picklable_error_with_its_name(lr: float) -> None:
    federation = Federation(FEDAVG, optimizer={"name": "sgd", "lr": lr}, epochs=4, batch_size=16)
    with pytest.raises(ClientDiverged, match=r"client 1 .*NaN or Inf") as raised:
        federation.local_update(1)
    assert str(pickle.loads(pickle.dumps(raised.value))) == str(raised.value)


def test_a_machine_with_too_few_samples_reports_it() -> None:
    with pytest.raises(PartitionImpossible, match=r"1,300\D+500 clients"):
        Federation(FEDAVG, clients=500).local_update(1)


def test_an_optimizer_that_does_not_exist_is_refused() -> None:
    federation = Federation(FEDAVG)
    federation.optimizer = {"name": "sdg", "lr": 0.1}
    with pytest.raises(OptimizerInvalid, match="did you mean"):
        federation.local_update(1)


SGDS = [
    {},
    {"momentum": 0.9},
    {"momentum": 0.5, "nesterov": True},
    {"momentum": 0.9, "dampening": 0.3},
    {"momentum": 0.0, "dampening": 0.3},
]


@pytest.mark.parametrize("options", SGDS, ids=str)
@pytest.mark.parametrize("steps", [1, 2, 7])
def test_effective_steps_measure_sgds_distance_along_a_constant_gradient(options: dict[str, Any], steps: int) -> None:
    parameter = nn.Parameter(torch.zeros(1, dtype=torch.float64))
    optimizer = torch.optim.SGD([parameter], lr=0.1, **options)
    for _ in range(steps):
        parameter.grad = torch.ones_like(parameter)
        optimizer.step()
    assert -parameter.item() == pytest.approx(0.1 * count_effective_steps({"lr": 0.1, **options}, steps), rel=1e-12)


def test_momentum_of_nine_tenths_makes_four_steps_count_as_nine() -> None:
    assert count_effective_steps({"momentum": 0.9}, 4) == pytest.approx(9.049)


def test_frozen_parameters_do_not_move() -> None:
    class HalfFrozen(Digits):
        def model(self, architecture: str = "mlp") -> nn.Module:
            model = super().model(architecture)
            next(model.parameters()).requires_grad_(False)
            return model

    for rule in (FEDAVG, {"name": "scaffold"}):
        federation = Federation(rule, task=HalfFrozen())
        outputs, _ = federation.local_update(0)
        moved = outputs["update"][PARAMETERS] - federation.weights[PARAMETERS]
        assert len(moved) == 31 + 31 * 10 + 10
        assert outputs["update"].keys() == {PARAMETERS}
        assert moved.any()


def test_unknown_params_of_a_partition_are_refused_by_name() -> None:
    federation = Federation(FEDAVG)
    params = {"client": "0", "simulated": {"number": 0, "partition": {"kind": "slices"}}}
    with pytest.raises(Exception, match="slices"):
        run_kind("local_update", {"weights": federation.weights}, params, federation.context)
