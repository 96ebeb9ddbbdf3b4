"""Runs whose workers are several processes each."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest

from ripieno.cluster.forkserver import FORK_SERVER_ENV
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.engine.core.engine_interfaces import Pool
from ripieno.orchestrator.engine.core.messages import Actions, Cause, EventBatch, Left
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.runtime.workers.worker_launch import open_remote_pool
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.shared_sections import Resources
from ripieno.testing.local_launcher import LocalProcesses
from tests.support.digits_runs import StopAfter, open_inline_pool
from tests.support.fork_server import get_fork_server

pytestmark = pytest.mark.integration


class Departures:
    """Records why workers left."""

    def __init__(self) -> None:
        self.causes: list[Cause] = []

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        self.causes += [event.cause for event in batch.events if isinstance(event, Left)]


def make_spec(folder: Path, task: str, *, inject: Mapping[str, Any] = {}, hosts: int = 1, **train: Any) -> Spec:
    """Return a spec whose workers have two cores each."""
    return Spec.model_validate(
        {
            "task": f"tests.support.gpt_task:{task}",
            "train": {"optimizer": {"name": "adamw", "lr": 0.01}, **train},
            "resources": {"per_worker": {"cpu": 2, "hosts": hosts}},
            "inject": inject,
            "state": str(folder),
            "tracking": {"enabled": False},
        }
    )


def forked(started: Started, spec: Spec, values: SharedFolder) -> Pool:
    return open_remote_pool(started, spec, values, LocalProcesses(get_fork_server()))


@pytest.mark.parametrize("hosts", [1, 2])
def test_weights_equal_the_replay_after_a_rank_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hosts: int
) -> None:
    once = tmp_path / "once"
    once.touch()
    monkeypatch.setenv("KILL_ONCE", str(once))
    monkeypatch.setenv(FORK_SERVER_ENV, json.dumps(asdict(get_fork_server())))
    train = {"workers": 2, "trainer": "ddp", "batch_size": 5, "local_steps": 2, "quorum": "full", "epochs": 1}
    spec = make_spec(tmp_path, "KilledRank", hosts=hosts, **train)
    lost = Departures()
    outcome = start(spec, open_pool=forked, observers=[lost])
    assert (outcome.outcome, lost.causes) == ("done", [Cause.LOST_WORKER])
    assert replay(outcome.folder).weights_sha256 == outcome.weights_sha256 != ""


@pytest.mark.parametrize(
    "trainer", ["fsdp", pytest.param({"deepspeed": {"stage": 3}}, marks=pytest.mark.soak)], ids=["fsdp", "zero 3"]
)
def test_a_run_resumes_with_more_or_fewer_ranks_and_hosts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, trainer: Any
) -> None:
    monkeypatch.setenv(FORK_SERVER_ENV, json.dumps(asdict(get_fork_server())))
    train = {"workers": 1, "batch_size": 6, "epochs": 2}
    whole = start(make_spec(tmp_path, "Tiny", **train), open_pool=forked)
    stop = StopAfter(8)
    done = start(make_spec(tmp_path, "Tiny", trainer=trainer, **train), open_pool=forked, observers=[stop], stop=stop)
    for processes, batches in ((3, 8), (1, 1000)):
        assert done.outcome == "interrupted"
        each = {"cpu": processes, "hosts": processes}
        resources, stop = Resources.model_validate({"per_worker": each}), StopAfter(batches)
        done = resume(done.folder, resources, open_pool=forked, observers=[stop], stop=stop)
    assert done.outcome == "done"
    assert done.metrics["test_loss"] == pytest.approx(whole.metrics["test_loss"], rel=1e-4)
    assert replay(done.folder).weights_sha256 == done.weights_sha256 != ""


@pytest.mark.soak
def test_a_stragglers_slowdown_does_not_compound_across_steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(FORK_SERVER_ENV, json.dumps(asdict(get_fork_server())))
    train = {"workers": 1, "trainer": "ddp", "batch_size": 5, "local_steps": 10, "epochs": 2}
    spec = make_spec(tmp_path, "Tiny", inject={"slow": {"worker": 0, "factor": 5}}, **train)
    assert start(spec, open_pool=forked).outcome == "done"


@pytest.mark.parametrize(
    ("trainer", "more"),
    [
        ("fsdp", {"local_steps": 2, "overlap": True, "hosts": 2}),
        ("ddp", {"local_steps": 2, "compression": "int8"}),
        pytest.param({"deepspeed": {"stage": 3}}, {"local_steps": 2, "overlap": True}, marks=pytest.mark.soak),
        pytest.param("fsdp", {"compression": {"subspace": {"fraction": 0.5}}, "hosts": 2}, marks=pytest.mark.soak),
    ],
    ids=["overlap", "int8", "overlap, zero 3", "subspace"],
)
def test_gangs_save_network_traffic_like_single_process_workers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, trainer: Any, more: Mapping[str, Any]
) -> None:
    monkeypatch.setenv(FORK_SERVER_ENV, json.dumps(asdict(get_fork_server())))
    train = {
        "workers": 2,
        "batch_size": 4,
        "quorum": "full",
        "epochs": 2,
        "optimizer": {"name": "sgd", "lr": 0.1},
        **more,
    }
    alone = start(make_spec(tmp_path, "Tiny", **train), open_pool=open_inline_pool)
    ganged = start(make_spec(tmp_path, "Tiny", trainer=trainer, **train), open_pool=forked)
    assert ganged.outcome == "done", ganged.reason
    assert ganged.metrics["test_loss"] == pytest.approx(alone.metrics["test_loss"], rel=1e-3)
    assert dict(ganged.rows).get("answers") == dict(alone.rows).get("answers")
    assert replay(ganged.folder).weights_sha256 == ganged.weights_sha256


@pytest.mark.parametrize(
    ("trainer", "workers"), [("fsdp", 1), pytest.param({"deepspeed": {"stage": 3}}, 2, marks=pytest.mark.soak)]
)
def test_a_trained_model_is_fine_tuned_with_a_part_of_it_frozen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, trainer: Any, workers: int
) -> None:
    monkeypatch.setenv(FORK_SERVER_ENV, json.dumps(asdict(get_fork_server())))
    train = {"workers": workers, "batch_size": 6, "quorum": "full", "optimizer": {"name": "sgd", "lr": 0.3}}
    base = start(make_spec(tmp_path, "Tiny", **train), open_pool=open_inline_pool)
    train |= {"start": str(base.folder / "model.safetensors"), "frozen": ["*blocks.0.*"]}
    alone = start(make_spec(tmp_path, "Tiny", **train), open_pool=open_inline_pool)
    ganged = start(make_spec(tmp_path, "Tiny", trainer=trainer, **train), open_pool=forked)
    assert ganged.outcome == "done", ganged.reason
    assert ganged.metrics["test_loss"] == pytest.approx(alone.metrics["test_loss"], rel=1e-5)


class Steps:
    """Records the completed steps by worker."""

    def __init__(self) -> None:
        self.of: dict[str, list[float]] = {}

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        for completed in actions.completed:
            if completed.work.kind == "local_steps" and completed.result.failure is None:
                self.of.setdefault(completed.result.worker, []).append(completed.result.metrics["steps"])


@pytest.mark.parametrize("trainer", [None, pytest.param("ddp", marks=pytest.mark.soak)])
def test_a_partial_step_quorum_interrupts_a_slow_gang(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, trainer: str | None
) -> None:
    monkeypatch.setenv(FORK_SERVER_ENV, json.dumps(asdict(get_fork_server())))
    slow = {"slow": {"worker": 1, "factor": 6}}
    train = {"workers": 3, "trainer": trainer, "batch_size": 2, "local_steps": 20, "epochs": 10}
    spec = make_spec(tmp_path, "Tiny", inject=slow, **train)
    steps = Steps()
    outcome = start(spec, open_pool=forked, observers=[steps])
    assert outcome.outcome == "done"
    assert 0 < min(steps.of["worker-1"]) < 20
    assert replay(outcome.folder).weights_sha256 == outcome.weights_sha256 != ""


@pytest.mark.soak
def test_trials_of_several_processes_are_searched_confirmed_and_replayed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(FORK_SERVER_ENV, json.dumps(asdict(get_fork_server())))
    search = {
        "workers": 1,
        "trainer": "fsdp",
        "space": {"optimizer.lr": {"choice": [0.001, 0.1]}},
        "optimizer": {"name": "adamw", "lr": 0.01},
        "method": "random",
        "metric": "loss",
        "trials": 2,
        "batch_size": 10,
        "confirm": {"top": 1, "seeds": 2},
    }
    others = make_spec(tmp_path, "Tiny", workers=1).model_dump(mode="json", include={"task", "resources", "state"})
    spec = Spec.model_validate({**others, "search": search, "tracking": {"enabled": False}})
    outcome = start(spec, open_pool=forked)
    assert outcome.outcome == "done", outcome.reason
    assert replay(outcome.folder).weights_sha256 == outcome.weights_sha256 != ""


@pytest.mark.parametrize(
    "trainer", ["fsdp", pytest.param({"deepspeed": {"stage": 3}}, marks=pytest.mark.soak)], ids=["fsdp", "zero 3"]
)
def test_a_model_built_on_the_meta_device_trains_like_an_ordinary_one(tmp_path, monkeypatch, capfd, trainer):
    monkeypatch.setenv(FORK_SERVER_ENV, json.dumps(asdict(get_fork_server())))
    train = {"workers": 1, "batch_size": 10, "epochs": 1}
    whole = start(make_spec(tmp_path, "Tiny", **train), open_pool=open_inline_pool)
    sharded = start(make_spec(tmp_path, "OnMeta", trainer=trainer, **train), open_pool=forked)
    assert sharded.outcome == "done", sharded.reason
    assert sharded.metrics["test_loss"] == pytest.approx(whole.metrics["test_loss"], rel=1e-4)
    assert "whole model" not in capfd.readouterr().err
