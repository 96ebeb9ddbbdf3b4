"""Federations whose task trains its own clients, with `Task.fit_client`."""

import pyarrow as pa
import pytest
import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import default_collate

import ripieno
from ripieno import Split
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.errors import SpecInvalid
from ripieno.orchestrator.engine.tensor_store import memory_budget
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.preflight import check
from ripieno.trainers import Context, run_kind
from tests.support.digits_runs import StopAfter, open_inline_pool
from tests.support.own_training_tasks import OneStep

pytestmark = pytest.mark.integration

TASKS = "tests.support.own_training_tasks:"


@pytest.fixture
def describe(tmp_path):
    def describe(task="OneStep", others=(), **federate):
        federate = {"workers": 2, "clients": 4, "rounds": 2, **federate}
        return {
            "task": TASKS + task,
            "state": str(tmp_path),
            "tracking": {"enabled": False},
            "federate": federate,
            **dict(others),
        }

    return describe


def test_one_full_step_per_client_is_gradient_descent_on_all_data(describe, tmp_path):
    outcome = start(check(describe(aggregation="fedavg", partition="quantity")), open_pool=open_inline_pool)
    model = Context(OneStep(), 0).new_model({}).module
    inputs, targets = default_collate([*OneStep().data(Split.TRAIN)])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for _ in range(2):
        optimizer.zero_grad()
        loss = cross_entropy(model(inputs), targets)
        loss.backward()
        optimizer.step()
    torch.testing.assert_close(ripieno.load(outcome.run, state=tmp_path).state_dict(), model.state_dict())
    last = pa.ipc.open_file(outcome.folder / "results" / "rounds.arrow").read_all().to_pylist()[-1]
    assert last["loss"] == pytest.approx(loss.item())
    assert last["fit_visits"] == 2


def test_client_state_that_leaves_memory_comes_back_also_after_a_resume(describe, monkeypatch):
    spec = check(describe(aggregation="fedavg", rounds=6))
    expected = start(spec, open_pool=open_inline_pool)
    monkeypatch.setattr(memory_budget, "MAX_BYTES", 0)
    monkeypatch.setattr(memory_budget, "PAGE_BYTES", 0)
    moved, spill = set(), SharedFolder.spill
    monkeypatch.setattr(SharedFolder, "spill", lambda folder, name: (spill(folder, name), moved.add(name)))
    stop = StopAfter(25)
    cut = start(spec, open_pool=open_inline_pool, stop=stop, observers=[stop])
    assert sum(".own" in name for name in moved) > 4  # more than one round has
    outcome = resume(cut.folder, open_pool=open_inline_pool)
    assert outcome.weights_sha256 == expected.weights_sha256
    rounds = pa.ipc.open_file(outcome.folder / "results" / "rounds.arrow").read_all()
    assert rounds["fit_visits"].to_pylist() == pytest.approx([1, 2, 3, 4, 5, 6])


def test_a_run_whose_clients_all_raise_fails_with_their_error(describe):
    outcome = start(check(describe("Broken")), open_pool=open_inline_pool)
    assert outcome.outcome == "failed"
    assert "no such file" in outcome.reason


def test_a_site_that_repeats_a_round_starts_from_the_same_state():
    context = Context(OneStep(), 0)
    inputs = {"weights": context.new_model({}).weights()}
    params = {"client": "north", "simulated": None, "own_training": [0, 1], "model": {}}
    results = [run_kind("local_update", inputs, {**params, "round": n}, context) for n in (1, 2, 2, 5, 1)]
    assert [metrics["metric.visits"] for _, metrics in results] == [1, 2, 2, 3, 1]
    assert all(outputs.keys() == {"update"} for outputs, _ in results)


def test_defaults_follow_the_task(describe):
    assert check(describe()).federate.aggregation.name == "learned_step"
    assert check(describe("Broken")).federate.aggregation.name == "fedavg"
    assert not check(describe("Namesake", own_training=False)).federate.own_training
    assert not check(describe(own_training=False, local={"epochs": 2})).federate.own_training


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        *(({"aggregation": rule}, "federate.aggregation") for rule in ("scaffold", "feddyn", "fedprox", "fednova")),
        ({"local": {"epochs": 1}}, "federate.local.epochs"),
        ({"local": {"optimizer": {"name": "adam", "lr": 0.1}}}, "federate.local.optimizer"),
        ({"local": {"privacy": {}}}, "federate.local.privacy"),
        ({"quorum": "bell", "workers": 4}, "federate.quorum"),
        ({"quorum": "dynamic", "workers": 4}, "federate.quorum"),
        ({"together": 2}, "federate.together"),
        ({"frozen": ["*.bias"]}, "federate.frozen"),
        ({"personal": ["*.bias"], "aggregation": "fedavg"}, "federate.personal"),
        ({"others": {"sparse": True}}, "sparse"),
        ({"task": "Broken", "aggregation": "fedlaw"}, "federate.aggregation"),
        ({"task": "Broken", "partition": "dirichlet"}, "federate.partition"),
        ({"task": "Broken", "evaluate_clients": True}, "federate.evaluate_clients"),
        ({"task": "Namesake"}, "task"),
        ({"task": "Namesake", "own_training": True}, "federate.own_training"),
    ],
)
def test_what_cannot_apply_is_rejected_by_name(describe, changes, key):
    with pytest.raises(SpecInvalid) as invalid:
        check(describe(**changes))
    assert [".".join(problem.keys) for problem in invalid.value.problems] == [key]
