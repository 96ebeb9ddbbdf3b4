"""Unchanged Flower apps, against Flower's own server and strategy."""

import csv
import importlib
import json
import shutil
from contextlib import ExitStack
from dataclasses import asdict
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch

import ripieno
from ripieno.cluster.forkserver import FORK_SERVER_ENV
from ripieno.errors import SpecInvalid
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.replay.weight_verification import replay
from tests.federate.test_sites_e2e import SITES, kill, resume_to_the_end
from tests.runs.test_kill_and_resume import RUN, until
from tests.support.blocking_sites import BlockingSites
from tests.support.digits_runs import StopAfter, make_virtual_opener, open_inline_pool
from tests.support.fork_server import get_fork_server

pytestmark = [
    pytest.mark.integration,
    pytest.mark.soak,
    pytest.mark.skipif(find_spec("flwr") is None, reason="needs Flower"),
]

PROJECT = Path(__file__).parents[1] / "support" / "flower_project"
NET = {"initial_parameters": "numpy_app:build_net"}
RUN_CONFIG = {"local-epochs": 2, "optimizer.momentum": 0.5, "fault": ""}


@pytest.fixture(autouse=True)
def project(monkeypatch):
    monkeypatch.setenv("FLWR_TELEMETRY_ENABLED", "0")
    monkeypatch.syspath_prepend(PROJECT)


@pytest.fixture
def describe(tmp_path):
    def describe(task="numpy_app:app", model=(), fault="", **federate):
        configs = {"fit_config": "numpy_app:configure_fit", "evaluate_config": {"scale": 100}}
        model = {**configs, "run_config": {"local-epochs": 2, "fault": fault}, **dict(model)}
        federate = {"workers": 2, "clients": 4, "rounds": 3, "model": model, **federate}
        return {"task": task, "state": str(tmp_path), "tracking": {"enabled": False}, "federate": federate}

    return describe


def run_flower(rounds, partitions=range(4), population=4):
    """Return the weights and the history of Flower's server with its FedAvg."""
    from flwr.app import Context, RecordDict
    from flwr.common import parameters_to_ndarrays
    from flwr.server import Server, SimpleClientManager
    from flwr.server.client_proxy import ClientProxy
    from flwr.server.strategy import FedAvg

    app = importlib.import_module("numpy_app")

    class Proxy(ClientProxy):
        get_properties = reconnect = None

        def __init__(self, number):
            super().__init__(str(number))
            self.context = Context(
                0, number, {"partition-id": number, "num-partitions": population}, RecordDict(), RUN_CONFIG
            )

        def get_parameters(self, ins, timeout, group_id):
            return app.client_fn(self.context).get_parameters(ins)

        def fit(self, ins, timeout, group_id):
            return app.client_fn(self.context).fit(ins)

        def evaluate(self, ins, timeout, group_id):
            return app.client_fn(self.context).evaluate(ins)

    def average(results):
        return {"accuracy": sum(n * metrics["accuracy"] for n, metrics in results) / sum(n for n, _ in results)}

    manager = SimpleClientManager()
    for number in partitions:
        manager.register(Proxy(number))
    strategy = FedAvg(
        on_fit_config_fn=app.configure_fit,
        on_evaluate_config_fn=lambda _: {"scale": 100},
        evaluate_metrics_aggregation_fn=average,
    )
    server = Server(client_manager=manager, strategy=strategy)
    server.set_max_workers(1)
    history, _ = server.fit(rounds, timeout=None)
    return parameters_to_ndarrays(server.parameters), history


def require_same_weights(run, state, expected):
    from ripieno.trainers.tasks.flower.array_module import read_arrays

    for ours, theirs in zip(read_arrays(ripieno.load(run, state=state)).values(), expected, strict=True):
        if ours.is_floating_point():  # Flower also averages BatchNorm's counter
            torch.testing.assert_close(ours, torch.tensor(theirs), rtol=0, atol=1e-5)


@pytest.mark.parametrize(
    ("task", "model"),
    [
        ("numpy_app:app", {}),
        ("numpy_app:client_fn", NET),
        ("message_app:app", {"initial_parameters": "message_app:build_arrays", "fit_config": None}),
    ],
)
def test_ten_rounds_with_a_resume_give_flowers_weights_and_metrics(describe, tmp_path, task, model):
    stop = StopAfter(25)
    cut = start(check(describe(task, model, rounds=10)), open_pool=open_inline_pool, stop=stop, observers=[stop])
    outcome = resume(cut.folder, open_pool=open_inline_pool)
    weights, history = run_flower(10)
    assert (cut.outcome, outcome.outcome) == ("interrupted", "done")
    require_same_weights(outcome.run, tmp_path, weights)
    assert outcome.metrics["clients_loss"] == pytest.approx(history.losses_distributed[-1][1], rel=1e-4)
    assert outcome.metrics["clients_accuracy"] == pytest.approx(history.metrics_distributed["accuracy"][-1][1])
    assert outcome.metrics["clients_visits"] == 10
    assert replay(outcome.folder).same


@pytest.mark.parametrize(
    ("fault", "cause"),
    [("raises", "disk is gone"), ("shape", "[6, 8]"), ("count", "7 arrays"), ("zero", "0 as"), ("nan", "NaN")],
)
def test_faulty_clients_are_named_and_the_others_finish(describe, tmp_path, fault, cause):
    spec = check(describe(fault=fault, workers=1 if fault == "raises" else 2))
    outcome = start(spec, open_pool=open_inline_pool)
    assert outcome.outcome == "done", outcome.reason
    assert sum(cause in text for _, text in outcome.rows) == 2
    require_same_weights(outcome.run, tmp_path, run_flower(3, range(2))[0])


@pytest.mark.parametrize(
    "federate",
    [
        {"aggregation": {"fedbuff": {"buffer": 2}}, "rounds": 8},
        {"aggregation": "median", "quorum": {"static": {"k": 3}}, "workers": 4},
        {"aggregation": "fedawa", "compression": "int8", "clients_per_round": 3},
        {"task": "server_data:WithServerData", "model": NET},
    ],
)
def test_rules_and_quorums_train_clients_that_keep_their_state(describe, federate):
    spec = check(describe(**{"rounds": 5, **federate}))
    outcome = start(spec, open_pool=make_virtual_opener())
    assert outcome.outcome == "done", outcome.reason
    assert outcome.metrics["clients_accuracy"] > 70
    assert outcome.metrics["clients_visits"] > 1
    assert (spec.federate.aggregation.name == "learned_step") == ("task" in federate)


def test_an_app_without_evaluate_trains(describe):
    outcome = start(check(describe("message_app:without_evaluation", NET)), open_pool=open_inline_pool)
    assert outcome.outcome == "done"
    assert "evaluate" in dict(outcome.rows)["not evaluated"]


def test_the_comparison_table_uses_the_clients_metrics(describe, monkeypatch):
    monkeypatch.setenv(FORK_SERVER_ENV, json.dumps(asdict(get_fork_server())))  # as on a worker
    outcome = start(check(describe(aggregation=["fedavg", "median"])), open_pool=open_inline_pool)
    rows = list(csv.DictReader((outcome.folder / "results" / "table.csv").read_text().splitlines()))
    assert [row["aggregation"] for row in rows] == ["fedavg", "median"]
    expected = run_flower(3)[1].metrics_distributed["accuracy"][-1][1]
    assert float(rows[0]["clients_accuracy_mean"]) == pytest.approx(expected)


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"aggregation": "fedlaw"}, "Task.loss"),
        ({"task": "server_data:WithServerData"}, "initial_parameters"),
        ({"task": "message_app:app"}, "initial_parameters"),
        ({"model": {"initial_parameters": "os:getcwd"}}, "os:getcwd"),
        ({"model": {"initial_parameters": "numpy_app:cross_entropy"}}, "defined in"),
        ({"model": {"run_config": {"local_epochs": 2}}}, "local-epochs"),
        ({"model": {"fit_config": 3}}, "fit_config"),
    ],
)
def test_what_is_missing_is_named(describe, changes, named):
    with pytest.raises(SpecInvalid, match=named):
        check(describe(**changes))


@pytest.mark.parametrize("secure", [False, True])
def test_sites_give_flowers_weights_although_their_server_is_killed(describe, ray_cluster, tmp_path, secure):
    stage = BlockingSites(tmp_path, ray_cluster, RUN, SITES, 5, "")
    shutil.copytree(PROJECT, tmp_path, dirs_exist_ok=True)
    options = {"clients": "sites", "workers": 3, "min_workers": 3, "rounds": 5, "aggregation": "fedavg"}
    spec = describe("site_app:client_fn", NET, secure_aggregation=secure, **options)
    serve = {"sites": SITES, "certificates": str(stage.certificates)}
    stage.spec.write_text(json.dumps({**spec, "serve": serve, "state": str(stage.state)}))
    stage.hold("south")
    with ExitStack() as stack:
        server = stack.enter_context(stage.serve())
        sites = {site: stack.enter_context(stage.join(site)) for site in SITES}
        until(lambda: stage.held("south"), server)
        kill(server)
        resume_to_the_end(stage, sites, stack)
    require_same_weights(RUN, stage.state, run_flower(5, range(3), 3)[0])
    assert secure or load_outcome(stage.state / RUN).metrics["clients_visits"] == 5


def test_a_change_of_the_state_in_evaluate_fails_the_run(describe):
    outcome = start(check(describe(fault="state")), open_pool=open_inline_pool)
    assert (outcome.outcome, "Context.state" in outcome.reason) == ("failed", True)
