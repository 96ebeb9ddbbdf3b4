"""FSDP and DeepSpeed workers in the collective exchange, where equal ranks exchange their shards."""

from __future__ import annotations

import json
import os
import signal
from collections import Counter
from dataclasses import asdict

import pytest

from ripieno.cluster.forkserver import FORK_SERVER_ENV
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runtime.workers.worker_launch import open_remote_pool
from ripieno.orchestrator.spec.shared_sections import Resources
from ripieno.testing.local_launcher import LocalProcesses
from tests.runtime.test_gangs import forked, make_spec
from tests.support.digits_runs import open_inline_pool
from tests.support.fork_server import get_fork_server
from tests.train.test_balanced_tasks import Shares
from tests.train.test_collective_processes import StopAfterRounds, Watcher, require_replay

pytestmark = pytest.mark.integration


GROUPS = {"name": "adamw", "lr": 0.01, "groups": [{"match": "*bias*", "lr": 0.003}]}
SHARDING = pytest.mark.parametrize("trainer", ["fsdp", {"deepspeed": {"stage": 3}}], ids=["fsdp", "zero 3"])
SLOW = {"slow": {"worker": 1, "factor": 6}}


@pytest.fixture(autouse=True)
def _forked_ranks(monkeypatch):
    monkeypatch.setenv(FORK_SERVER_ENV, json.dumps(asdict(get_fork_server())))


def soak(*values):
    return pytest.param(*values, marks=pytest.mark.soak)


@pytest.mark.parametrize(
    ("trainer", "more", "sharded"),
    [
        ("fsdp", {"clip_norm": 0.3, "optimizer": GROUPS, "average": "ema", "quorum": "dynamic"}, True),
        soak({"deepspeed": {"stage": 3}}, {"clip_norm": 0.3, "hosts": 2}, True),
        soak({"deepspeed": {"stage": 1}}, {"local_steps": 2}, True),
        soak("fsdp", {"optimizer": {"name": "adamw", "lr": 0.01, "foreach": True}}, False),
        soak("ddp", {}, False),
        soak({"deepspeed": {"config": {"zero_optimization": {"offload_optimizer": {"device": "cpu"}}}}}, {}, True),
        soak("fsdp", {"workers": 1, "local_steps": 2, "audit_every": 2, "evaluate_every": {"rounds": 1}}, True),
        soak("fsdp", {"gradients_per_round": 3, "quorum": "dynamic"}, True),
        soak("fsdp", {"gradients_per_round": 5, "quorum": "dynamic", "balance": True}, True),
        soak("fsdp", {"gradients_per_round": 3, "workers": 1}, True),
        soak("fsdp", {"clip_value": 0.002, "optimizer": {"name": "sgd", "lr": 0.5}}, True),
        soak("fsdp", {"clip_value": 0.002, "optimizer": {"name": "sgd", "lr": 0.5}, "local_steps": 2}, True),
    ],
)
def test_sharded_workers_train_as_plain_ones_and_replay_bit_for_bit(tmp_path, trainer, more, sharded):
    train, watcher = {"workers": 2, "batch_size": 5, "quorum": "full", **more}, Watcher()
    spec = make_spec(tmp_path, "Tiny", trainer=trainer, exchange="collective", **train)
    ganged = start(spec, open_pool=forked, observers=[watcher])
    require_replay(ganged)
    watcher.require_equal_replicas()
    assert {result.metrics["sharded"] for result in watcher.answers("join")} == {float(sharded)}
    alone = start(make_spec(tmp_path, "Tiny", **train), open_pool=open_inline_pool)
    assert ganged.metrics["test_loss"] == pytest.approx(alone.metrics["test_loss"], rel=1e-3)


@pytest.mark.soak
@SHARDING
def test_sharded_workers_train_as_plain_ones_with_a_float32_sum(tmp_path, trainer):
    train = {"workers": 2, "batch_size": 5, "quorum": "full", "clip_norm": 0.3}
    spec = make_spec(tmp_path, "Tiny", trainer=trainer, exchange_dtype="float32", **train)
    ganged = start(spec, open_pool=forked, observers=[watcher := Watcher()])
    watcher.require_equal_replicas()
    assert {result.metrics["sharded"] for result in watcher.answers("join")} == {1.0}
    alone = start(make_spec(tmp_path, "Tiny", **train), open_pool=open_inline_pool)
    assert ganged.metrics["test_loss"] == pytest.approx(alone.metrics["test_loss"], rel=1e-4)


@pytest.mark.parametrize("trainer", ["fsdp", soak({"deepspeed": {"stage": 3}})])
def test_a_single_sharded_worker_sends_only_snapshots_and_resumes_with_another_number_of_ranks(tmp_path, trainer):
    train, stop, watcher = {"workers": 1, "batch_size": 6, "epochs": 2}, StopAfterRounds(5), Watcher()
    spec = make_spec(tmp_path, "Tiny", trainer=trainer, exchange="collective", **train)
    spec = spec.model_copy(update={"times": spec.times.model_copy(update={"snapshot_s": 0.01})})
    first = start(spec, open_pool=forked, observers=[stop, watcher], stop=stop)
    assert {watcher.works[result.work_id].kind for result in watcher.results if result.outputs} == {"init", "export"}
    done = resume(first.folder, Resources.model_validate({"per_worker": {"cpu": 3, "hosts": 3}}), open_pool=forked)
    require_replay(done)
    whole = start(make_spec(tmp_path, "Tiny", **train), open_pool=open_inline_pool)
    assert done.metrics["test_loss"] == pytest.approx(whole.metrics["test_loss"], rel=1e-4)


@pytest.mark.soak
def test_a_single_sharded_worker_recovers_the_optimizer_state_that_it_steps_in_place(tmp_path, monkeypatch):
    (once := tmp_path / "once").touch()
    monkeypatch.setenv("KILL_ONCE", str(once))
    monkeypatch.setenv("KILL_AFTER", "8")
    train, watcher = {"workers": 1, "batch_size": 5, "local_steps": 2, "trainer": "fsdp"}, Watcher()
    spec = make_spec(tmp_path, "KilledRank", exchange="collective", **train)
    spec = spec.model_copy(update={"times": spec.times.model_copy(update={"snapshot_s": 0.01})})
    killed = start(spec, open_pool=forked, observers=[watcher])
    assert watcher.works[watcher.answers("load")[-1].work_id].params["version"] > 0  # from a snapshot
    assert killed.weights_sha256 == start(spec, open_pool=forked).weights_sha256 != ""


@pytest.mark.soak
def test_sharded_workers_average_a_model_whose_frozen_part_comes_from_a_file(tmp_path):
    train = {"workers": 2, "batch_size": 6, "quorum": "full", "optimizer": {"name": "sgd", "lr": 0.3}}
    base = start(make_spec(tmp_path, "Tiny", **train), open_pool=open_inline_pool)
    train |= {"start": str(base.folder / "model.safetensors"), "frozen": ["*blocks.0.*"], "average": "ema"}
    sharded = start(make_spec(tmp_path, "Tiny", trainer="fsdp", exchange="collective", **train), open_pool=forked)
    require_replay(sharded)
    central = start(make_spec(tmp_path, "Tiny", **train), open_pool=open_inline_pool)
    assert sharded.metrics["test_loss"] == pytest.approx(central.metrics["test_loss"], rel=1e-5)


@pytest.mark.soak
@SHARDING
def test_a_sharded_worker_is_killed_in_an_exchange_and_gets_its_shards_back_from_a_peer(tmp_path, trainer):
    processes, killed = LocalProcesses(get_fork_server()), []

    def kill(round_):
        if round_ >= 3 and not killed:
            killed.append(os.kill(processes.pids()["worker-1"], signal.SIGKILL))

    train = {"workers": 3, "min_workers": 3, "batch_size": 6, "micro_batch_size": 1, "quorum": {"static": {"k": 2}}}
    spec, watcher = (
        make_spec(tmp_path, "Tiny", trainer=trainer, exchange="collective", epochs=2, **train),
        Watcher(kill),
    )
    require_replay(start(spec, open_pool=lambda *given: open_remote_pool(*given, processes), observers=[watcher]))
    watcher.require_equal_replicas()
    assert (watcher.left, len(watcher.answers("load"))) == (["worker-1"], 1)
    assert len(watcher.answers("transfer")) >= 6


@pytest.mark.soak
@SHARDING
def test_a_slow_sharded_worker_is_skipped(tmp_path, trainer):
    train = {"workers": 2, "batch_size": 2, "quorum": {"static": {"k": 1}}, "epochs": 1}
    spec = make_spec(tmp_path, "Tiny", inject=SLOW, trainer=trainer, exchange="collective", **train)
    outcome = start(spec, open_pool=forked)
    require_replay(outcome)
    assert outcome.workers[0].worker == "worker-1"
    assert outcome.workers[0].late > 0


@pytest.mark.soak
@SHARDING
def test_a_slow_sharded_worker_gets_less_work(tmp_path, trainer):
    train = {"workers": 2, "batch_size": 2, "gradients_per_round": 6, "balance": True, "quorum": "full", "epochs": 4}
    spec = make_spec(tmp_path, "Tiny", inject=SLOW, trainer=trainer, exchange="collective", **train)
    require_replay(start(spec, open_pool=forked, observers=[watcher := Shares()]))
    gradients = Counter()
    for (_, worker), count in watcher.shares.items():
        gradients[worker] += count
    assert gradients["worker-1"] < gradients["worker-0"]
