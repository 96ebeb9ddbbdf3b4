"""Federated evaluation, by simulated clients and by sites."""

import pyarrow as pa
import pytest
import torch

import ripieno
from ripieno import Split
from ripieno.orchestrator.engine.core.messages import Result, Work
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.event_loop import run_event_loop
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.preflight.validate_spec import check_statically
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.runtime.workers.federated_result_validation import make_result_validator
from ripieno.orchestrator.runtime.workers.work_item_execution import make_executor
from ripieno.orchestrator.spec import Spec, SpecInvalid
from ripieno.trainers import Context, run_kind
from ripieno.trainers.errors import KindUnknown
from ripieno.trainers.weights.personalized_parameters import split_holdout
from tests.support.digits_runs import StopAfter, make_deterministic_pool, make_virtual_opener
from tests.support.digits_task import Digits

pytestmark = pytest.mark.integration


FEDERATE = {"workers": 3, "clients": 4, "rounds": 4, "aggregation": "fedavg"}
EVERY = {"evaluate_clients": {"every": {"rounds": 2}}}


def make_spec(state=".", **federate):
    given = {"task": "tests.support.digits_task:Digits", "state": str(state), "tracking": {"enabled": False}}
    return {**given, "federate": {**FEDERATE, **EVERY, **federate}}


@pytest.mark.parametrize("aggregation", ["fedavg", {"fedbuff": {"buffer": 2}}])
def test_simulated_clients_score_the_delivered_model_on_samples_that_they_hold_out(tmp_path, aggregation):
    spec = check_statically(make_spec(tmp_path, aggregation=aggregation, partition="quantity"))
    stop, pool = StopAfter(20), make_virtual_opener(Faults(duplicate=0.2, slow=0.1))
    cut = start(spec, open_pool=pool, stop=stop, observers=[stop])
    outcome = resume(cut.folder, open_pool=pool)
    model, (images, labels) = ripieno.load(outcome.run, state=tmp_path), Digits().data(Split.TRAIN).tensors
    shares = pa.ipc.open_file(outcome.folder / "results" / "partition.arrow").read_all()["samples"].to_pylist()
    held = [split_holdout(torch.tensor(share), spec.seed)[1] for share in shares if len(share) >= 10]
    right = (model(images).argmax(1) == labels).double()
    each = [right[samples].mean().item() for samples in held]
    assert len(held) == 3  # the fourth client is too small
    assert "not evaluated" in dict(outcome.rows)
    assert cut.outcome == "interrupted"
    assert outcome.metrics["clients_accuracy"] == pytest.approx(right[torch.cat(held)].mean().item())
    assert outcome.metrics["clients_accuracy_min"] == pytest.approx(min(each))
    table = pa.ipc.open_file(outcome.folder / "results" / "client_metrics.arrow").read_all().to_pydict()
    assert (table["samples"], table["accuracy"]) == ([*map(len, held)], pytest.approx(each))
    assert replay(outcome.folder).same


def run_federation(change, **federate):
    """Run in this process, with `change(client, metrics)` applied to each evaluation. Return metrics, rows and work."""

    def run(kind, inputs, params, context):
        outputs, metrics = run_kind(kind, inputs, params, context)
        return outputs, change(params["client"], metrics) if kind == "evaluate_client" else metrics

    core, rows, results = build_core(Spec.model_validate(make_spec(**federate)), ready=True), [], []
    for _, actions in run_event_loop(
        core, make_deterministic_pool(3, make_executor(MemoryValues(), Context(Digits(), 0), run))
    ):
        rows += [row for row in actions.rows if "clients_evaluated" in row.metrics]
        results += actions.completed
    return core.strategy.final_metrics, rows, results


def test_held_out_samples_are_not_trained_on():
    _, rows, results = run_federation(lambda client, metrics: metrics)
    sizes = {(one.work.kind, one.result.metrics["samples"]) for one in results if "client" in one.work.params}
    assert sizes == {("local_update", 270), ("evaluate_client", 30)}
    assert [row.step for row in rows] == [2, 4]


@pytest.mark.parametrize("old", [1, 2, 3])
def test_sites_of_an_earlier_release_train_but_do_not_evaluate(old):
    def change(client, metrics):
        if int(client[-1]) < old:
            raise KindUnknown("evaluate_client", ())
        return metrics

    values, _, results = run_federation(change, clients="sites")
    assert values["clients_evaluated"] == 3 - old
    assert values.get("clients_accuracy") == (pytest.approx(values["validation_accuracy"]) if old < 3 else None)
    assert sum(one.work.kind == "local_update" for one in results) == 12


def test_forged_site_metrics_do_not_affect_the_median_metric_names_or_model():
    forged = {"samples": 1e100, "metric.accuracy": 1e100, "metric.invented": 1.0}
    honest, _, _ = run_federation(lambda client, metrics: metrics, clients="sites")
    values, _, _ = run_federation(lambda client, metrics: forged if client[-1] == "0" else metrics, clients="sites")
    assert values.keys() == honest.keys()
    for name in ("clients_accuracy_median", "test_loss"):
        assert values[name] == honest[name]


@pytest.mark.parametrize(
    "more",
    [
        {"samples": 0.0},
        {"metric.loss": float("nan")},
        {"metric.loss": 1e101},
        {"weight.loss": -1.0},
        {"metric.\x1b[2J": 1.0},
        {"metric.": 1.0},
        {"likeness.train": 1.0},
        {f"metric.{number}": 1.0 for number in range(101)},
    ],
)
def test_an_invalid_evaluation_of_a_site_is_rejected(more):
    inspect, work = make_result_validator(None), Work(1, 1, "evaluate_client", {}, {})
    valid = Result(1, 1, "north", {}, {"samples": 5.0, "metric.loss": 0.3, "weight.loss": 9.0}, 0.0, 0.0)
    assert not inspect(work, valid)
    assert inspect(work, valid._replace(metrics={**valid.metrics, **more}))
    assert inspect(work, valid._replace(outputs={"rows": "1.rows"}))


@pytest.mark.parametrize(
    "other",
    [
        {"privacy": {"epsilon": 8}, "clients": 40},
        {"local": {"privacy": {"epsilon": 8}}},
        {"secure_aggregation": True, "clients": "sites"},
    ],
)
def test_options_that_conflict_with_client_evaluation_are_rejected(other):
    with pytest.raises(SpecInvalid) as refused:
        check_statically(make_spec(**other))
    assert ("federate", "evaluate_clients") in [problem.keys for problem in refused.value.problems]
