"""Federated runs on in-process pools: results, artifacts and replay."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
import torch
from safetensors.torch import load_file

import ripieno
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults
from ripieno.orchestrator.federate.preflight_checks import check_federate
from ripieno.orchestrator.federate.spec_validation import validate_federate
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.spec import Spec, SpecInvalid
from tests.support.digits_runs import StopAfter, make_virtual_opener, open_inline_pool
from tests.support.digits_task import Digits
from tests.support.soak_marks import soak_only

pytestmark = pytest.mark.integration

FAULTS = Faults(crash=0.02, back_s=1.5, lost=0.002, lost_after_s=4.0, duplicate=0.1, slow=0.1)


def federated(state: Path, **federate: Any) -> Spec:
    """Return an untracked spec for three rounds of ten clients on four workers. `federate` overrides its options."""
    settings: dict[str, Any] = {
        "workers": 4,
        "clients": 10,
        "rounds": 3,
        "partition": {"dirichlet": {"alpha": 0.5}},
        "local": {"epochs": 2, "batch_size": 50, "optimizer": {"name": "sgd", "lr": 0.1, "momentum": 0.9}},
        "proxy": {"samples": 50},
        **federate,
    }
    return Spec.model_validate(
        {
            "task": "tests.support.digits_task:Digits",
            "federate": settings,
            "state": str(state),
            "tracking": {"enabled": False},
        }
    )


RULES: dict[str, dict[str, Any]] = {
    "fedavg": {"aggregation": "fedavg"},
    "fedlaw": {"aggregation": "fedlaw"},
    "default": {},
    "fine tuning": {"aggregation": "fine_tuning"},
    "scaffold, half of the clients": {
        "aggregation": "scaffold",
        "clients_per_round": 5,
        "rounds": 8,
        "local": {"epochs": 2, "batch_size": 20, "optimizer": {"name": "sgd", "lr": 0.5}},
    },
    "buffered": {"aggregation": {"fedbuff": {"buffer": 3}}, "rounds": 8},
    "over-sampled": {"clients_per_round": 5, "over_sample": 1.6},
    "a deadline": {"deadline_s": 2.0, "at_least": 3},
    "rate": {"quorum": "rate"},
    "dynamic": {"quorum": "dynamic", "clients_per_round": 4},
    "three clients at once": {"together": 3, "clients_per_round": 8},
}


OFTEN = ("default", "fedlaw", "scaffold, half of the clients", "buffered", "dynamic", "three clients at once")


@pytest.mark.parametrize("rule", [*OFTEN, *soak_only(*(rule for rule in RULES if rule not in OFTEN))])
def test_a_federation_with_faults_learns_and_equals_its_replay(tmp_path: Path, rule: str) -> None:
    local = {"epochs": 2, "batch_size": 20, "optimizer": {"name": "sgd", "lr": 0.1, "momentum": 0.9}}
    outcome = start(federated(tmp_path, **{"local": local, **RULES[rule]}), open_pool=make_virtual_opener(FAULTS))
    assert outcome.outcome == "done", outcome.reason
    again = replay(outcome.folder)
    assert again.same
    assert again.weights_sha256 == outcome.weights_sha256 != ""
    assert outcome.metrics["test_accuracy"] > 0.25  # chance is 0.1, and there are few rounds


def test_a_truncated_journal_gives_tables_of_all_rounds(tmp_path: Path) -> None:
    spec = federated(tmp_path, rounds=6).model_copy(update={"keep_journal": "since_snapshot"})
    outcome = start(spec, open_pool=open_inline_pool, observers=[stop := StopAfter(20)], stop=stop)
    while outcome.outcome == "interrupted":
        outcome = resume(outcome.folder, open_pool=open_inline_pool, observers=[stop := StopAfter(20)], stop=stop)
    rows = dict(outcome.rows)
    assert rows.keys().isdisjoint({"not written", "not drawn"})
    known = pa.ipc.open_file(str(outcome.folder / "results" / "rounds.arrow")).read_all()["round"].to_pylist()
    assert known == [1, 2, 3, 4, 5, 6]


def test_the_default_rules_momentum_survives_interruptions(tmp_path: Path) -> None:
    spec = federated(tmp_path, rounds=4)
    whole = start(spec, open_pool=open_inline_pool)
    outcome = start(spec, open_pool=open_inline_pool, observers=[stop := StopAfter(20)], stop=stop)
    assert outcome.outcome == "interrupted"
    while outcome.outcome == "interrupted":
        outcome = resume(outcome.folder, open_pool=open_inline_pool, observers=[stop := StopAfter(20)], stop=stop)
    assert outcome.weights_sha256 == whole.weights_sha256 != ""
    rounds = pa.ipc.open_file(str(outcome.folder / "results" / "rounds.arrow")).read_all()
    assert rounds["server_beta"].to_pylist()[-1] > 0


def test_equal_specs_give_equal_weights_and_another_seed_does_not(tmp_path: Path) -> None:
    spec = federated(tmp_path)
    weights = [start(each, open_pool=open_inline_pool).weights_sha256 for each in (spec, spec)]
    assert weights[0] == weights[1]
    assert start(spec.model_copy(update={"seed": 1}), open_pool=open_inline_pool).weights_sha256 != weights[0]


@pytest.mark.parametrize(
    "more", [{}, {"draw": {"by": "samples"}, "server_optimizer": {"name": "sgd", "lr": 0.5}}], ids=["as it is", "alike"]
)
def test_vectorized_clients_give_the_same_model_as_sequential_ones(tmp_path: Path, more: dict[str, Any]) -> None:
    """Up to rounding, and with any number of workers."""
    more = {"aggregation": "fedavg", "clients_per_round": 7, **more}
    specs = [federated(tmp_path, together=most, **more) for most in (1, 3, 7)]
    alone, *others = (load_file(start(spec, open_pool=open_inline_pool).folder / "model.safetensors") for spec in specs)
    for other in others:
        torch.testing.assert_close(other, alone, rtol=0, atol=1e-5)
    one_worker = federated(tmp_path, together=3, workers=1, **more)
    hashes = {start(spec, open_pool=open_inline_pool).weights_sha256 for spec in (specs[1], one_worker)}
    assert len(hashes) == 1


@pytest.mark.parametrize("rule", ["fedavg", *soak_only("median")])
def test_vectorized_clients_give_the_same_batch_statistics(tmp_path: Path, rule: str) -> None:
    task = {"task": "tests.spec.test_federate:Normalized"}
    specs = [federated(tmp_path, together=most, aggregation=rule, rounds=1).model_copy(update=task) for most in (1, 4)]
    alone, stacked = (load_file(start(spec, open_pool=open_inline_pool).folder / "model.safetensors") for spec in specs)
    assert alone["2.num_batches_tracked"] > 0
    torch.testing.assert_close(stacked, alone, rtol=0, atol=1e-4)


def test_a_run_fails_when_all_vectorized_clients_diverge(tmp_path: Path) -> None:
    local = {"epochs": 9, "optimizer": {"name": "sgd", "lr": 1e6, "weight_decay": 1.0}}
    outcome = start(federated(tmp_path, together=4, local=local), open_pool=open_inline_pool)
    assert outcome.outcome == "failed"
    assert all(part in outcome.reason for part in ("round 1", "3 times", "non-finite:"))


def test_the_partition_and_rounds_are_written_as_tables_and_plots(tmp_path: Path) -> None:
    outcome = start(federated(tmp_path), open_pool=open_inline_pool)
    results = outcome.folder / "results"
    plots = {file.name for file in results.iterdir() if file.read_bytes().startswith(b"\x89PNG")}
    assert plots == {"partition.png", "rounds.png"}
    with pa.OSFile(str(results / "partition.arrow")) as file:
        partition = pa.ipc.open_file(file).read_all().to_pylist()
    assert [row["client"] for row in partition] == list(range(10))
    assert sorted(index for row in partition for index in row["samples"]) == list(range(1200))
    assert all(sum(row[f"label.{label}"] for label in range(10)) == len(row["samples"]) >= 10 for row in partition)
    with pa.OSFile(str(results / "rounds.arrow")) as file:
        rounds = pa.ipc.open_file(file).read_all().to_pylist()
    assert [row["round"] for row in rounds] == [1, 2, 3]
    with pa.OSFile(str(results / "lambda.arrow")) as file:
        shares = pa.ipc.open_file(file).read_all().to_pylist()
    for round_ in (1, 2, 3):
        assert sum(row["lambda"] for row in shares if row["round"] == round_) == pytest.approx(1)
    assert {"gamma", "server_beta", "coherence", "update_norm", "loss_sd", "proxy_loss_after"} <= rounds[0].keys()
    assert dict(outcome.rows)["client updates"] == "30 in 3 rounds"


def test_one_client_with_all_samples_equals_its_local_training(tmp_path: Path) -> None:
    outcome = start(federated(tmp_path, clients=1, partition="iid", aggregation="fedavg"), open_pool=open_inline_pool)
    assert outcome.metrics["test_accuracy"] > 0.85


def test_fedlaw_without_epochs_on_the_server_is_fedavg_bit_for_bit(tmp_path: Path) -> None:
    rules: list[Any] = [{"fedlaw": {"epochs": 0}}, "fedavg", {"fine_tuning": {"epochs": 0}}]
    hashes = {start(federated(tmp_path, aggregation=rule), open_pool=open_inline_pool).weights_sha256 for rule in rules}
    assert len(hashes) == 1


@pytest.mark.parametrize(
    ("private", "expected"),
    [
        ({"privacy": {"noise_multiplier": 0.5}}, "privacy"),
        ({"local": {"privacy": {"noise_multiplier": 0.5}, "batch_size": 20}}, "privacy of samples"),
    ],
    ids=["of clients", "of samples"],
)
def test_a_private_run_has_unreproducible_noise_but_replays_to_the_same_weights(
    tmp_path: Path, private: dict[str, Any], expected: str
) -> None:
    private = {"aggregation": "fedavg", **private}
    one, other = (start(federated(tmp_path, **private), open_pool=open_inline_pool) for _ in range(2))
    assert one.weights_sha256 != other.weights_sha256
    assert replay(one.folder).same
    assert dict(one.rows)[expected].startswith("epsilon ")


def test_client_level_privacy_loss_accumulates_from_earlier_models(tmp_path: Path) -> None:
    private: dict[str, Any] = {"aggregation": "fedavg", "privacy": {"noise_multiplier": 2.0}}
    specs = [federated(tmp_path, rounds=4, **private), federated(tmp_path, rounds=1, **private)]
    whole, _ = (
        start(spec, open_pool=open_inline_pool, name=name) for spec, name in zip(specs, ("whole", "begun"), strict=True)
    )
    after = federated(tmp_path, rounds=3, start="run:begun", **private)
    text = dict(start(after, open_pool=open_inline_pool).rows)["privacy"]
    assert text.split()[:2] == dict(whole.rows)["privacy"].split()[:2]
    assert "3 rounds and 1 " in text
    private["privacy"]["epsilon"] = 0.5
    with pytest.raises(SpecInvalid, match=r"epsilon is 0\.5, .*federate\.start .* [1-9]"):
        check(federated(tmp_path, start="run:begun", **private).model_dump(mode="json"))


def test_sample_level_privacy_loss_accumulates_from_earlier_models(tmp_path: Path) -> None:
    privacy = {"noise_multiplier": 2.0}
    private: dict[str, Any] = {
        "aggregation": "fedavg",
        "partition": "iid",
        "clients_per_round": 10,
        "local": {"privacy": privacy},
    }
    specs = [federated(tmp_path, rounds=rounds, **private) for rounds in (4, 1)]
    whole, _ = (
        start(spec, open_pool=open_inline_pool, name=name) for spec, name in zip(specs, ("whole", "begun"), strict=True)
    )
    after = start(federated(tmp_path, rounds=3, start="run:begun", **private), open_pool=open_inline_pool, name="after")
    text = dict(after.rows)["privacy of samples"]
    assert text.startswith(dict(whole.rows)["privacy of samples"])
    assert "earlier runs" in text
    assert replay(after.folder).same
    most = float(text.split()[1]) * 1.05
    private["local"] = {"privacy": {**privacy, "epsilon": most}}
    limited = start(federated(tmp_path, rounds=1, start="run:begun", **private), open_pool=open_inline_pool)
    assert "left out" not in dict(limited.rows)
    with pytest.raises(SpecInvalid, match=r"120 samples .*earlier runs"):
        check(federated(tmp_path, rounds=1, start="run:after", **private).model_dump(mode="json"))


def test_a_federation_starts_from_an_existing_model(tmp_path: Path) -> None:
    first = start(federated(tmp_path, rounds=4), open_pool=open_inline_pool, name="before")
    assert first.model_file is not None
    for source in ("run:before", str(first.model_file)):
        second = start(federated(tmp_path, rounds=1, start=source), open_pool=open_inline_pool)
        assert second.metrics["test_accuracy"] > first.metrics["test_accuracy"] - 0.1
        assert replay(second.folder).same


def test_personalized_clients_are_evaluated_with_their_own_heads_and_replay_exactly(tmp_path: Path) -> None:
    personal: dict[str, Any] = {"aggregation": "fedavg", "personal": ["2.*"], "rounds": 6}
    outcome = start(federated(tmp_path, **personal), open_pool=make_virtual_opener(FAULTS))
    assert replay(outcome.folder).same
    with pa.OSFile(str(outcome.folder / "results" / "rounds.arrow")) as file:
        *_, last = pa.ipc.open_file(file).read_all().to_pylist()
    assert last["own_accuracy"] > 0.6
    assert last["own_accuracy_worst"] <= last["own_accuracy_q10"] <= last["own_accuracy_q90"]


def test_the_evaluation_of_personal_models_can_be_turned_off(tmp_path: Path) -> None:
    def run(**options):
        spec = federated(tmp_path, aggregation="fedavg", personal=["2.*"], rounds=1, **options)
        return start(spec, open_pool=open_inline_pool).metrics

    assert "personal_accuracy" in run()
    assert "personal_accuracy" not in run(evaluate_clients=False)


@pytest.mark.parametrize("clients", [4, 70])
def test_the_delivered_model_has_the_mean_of_the_personal_heads(clients, tmp_path: Path) -> None:
    sizes = {"clients": clients, "clients_per_round": clients, "rounds": 2, "partition": "iid"}
    outcome = start(federated(tmp_path, aggregation="fedavg", personal=["2.*"], **sizes), open_pool=open_inline_pool)
    heads = [ripieno.load(outcome.run, state=tmp_path, client=client)[2].weight for client in range(clients)]
    model = ripieno.load(outcome.run, state=tmp_path).eval()
    torch.testing.assert_close(model[2].weight, torch.stack(heads).mean(0))
    inputs, labels = torch.utils.data.default_collate([*Digits().data(ripieno.Split.TEST)])
    assert outcome.metrics["test_accuracy"] == pytest.approx(float((model(inputs).argmax(1) == labels).float().mean()))


def test_personal_tensors_that_privacy_does_not_cover_are_not_registered(tmp_path: Path) -> None:
    privacy = {"clip_norm": 1.0, "noise_multiplier": 1.0}
    spec = federated(tmp_path, aggregation="fedavg", personal=["2.*"], privacy=privacy, registered_as="digits")
    assert ("federate", "registered_as") in [violation.paths[0] for violation in validate_federate(spec)]


@pytest.mark.parametrize(("rule", "enough"), [("trimmed_mean", 5), ({"krum": {"byzantine": 2}}, 7)])
def test_a_robust_rule_is_rejected_for_rounds_that_it_cannot_protect(rule, enough, tmp_path: Path) -> None:
    assert not [*check_federate(federated(tmp_path, clients_per_round=enough, aggregation=rule), None)]
    (violation,) = check_federate(federated(tmp_path, clients_per_round=enough - 1, aggregation=rule), None)
    assert violation.paths[0] == ("federate", "aggregation")
    assert f"{enough} clients" in violation.message


def test_the_summary_names_the_classes_that_the_proxy_set_lacks(tmp_path: Path) -> None:
    spec = federated(tmp_path, rounds=1, proxy={"samples": 7})
    assert sum(map(str.isdigit, dict(start(spec, open_pool=open_inline_pool).rows)["warning"])) == 3
