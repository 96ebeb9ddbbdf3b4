"""The collective exchange between worker processes over real gloo groups equals its replay bit for bit."""

from __future__ import annotations

import os
import shutil
import signal
from dataclasses import replace
from itertools import count
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

from ripieno.orchestrator.engine.core.messages import Cause, Left, Result
from ripieno.orchestrator.engine.storage.run_folder import get_shared_memory_path
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.runtime.workers.worker_launch import open_remote_pool
from ripieno.orchestrator.runtime.workers.worker_main_loop import WorkerSettings
from ripieno.orchestrator.train.strategy.lease_messages import decode_report
from ripieno.testing.local_launcher import LocalProcesses
from ripieno.trainers import Context, Split
from ripieno.trainers.operations.all_reduce_replica import Replica
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS
from tests.support.digits_runs import StopAfter, digits_spec, open_inline_pool
from tests.support.digits_task import Digits
from tests.support.fork_server import get_fork_server

pytestmark = pytest.mark.integration


WIDE = {"width": 800}  # enough parameters for the exchange to overlap with backward
GENTLE = {"name": "sgd", "lr": 0.01}  # the default diverges on small batches of that model


class Workers(LocalProcesses):
    """Processes that share no memory with the engine, as on other hosts."""

    def __init__(self, environment=None, only=None):
        super().__init__(get_fork_server())
        self.environment, self.only = environment or {}, only

    def set_members(self, members, watcher):
        unshared = [replace(WorkerSettings.from_json(member.argument), share=False).to_json() for member in members]
        changed = [
            replace(member, argument=argument, environment={**member.environment, **self.environment})
            if self.only in (None, member.name)
            else replace(member, argument=argument)
            for member, argument in zip(members, unshared, strict=True)
        ]
        super().set_members(changed, watcher)

    def open_pool(self, started, spec, values):
        return open_remote_pool(started, spec, values, self, host="127.0.0.1")


class Watcher:
    """Calls `on_lease(round)` with the first step of each lease, once it has been sent to the workers."""

    def __init__(self, on_lease=lambda round_: None):
        self.on_lease, self.works, self.results, self.left = on_lease, {}, [], []

    def observe(self, batch, actions):
        self.results += [event for event in batch.events if isinstance(event, Result)]
        self.left += [event.worker for event in batch.events if isinstance(event, Left)]
        self.works |= {item.work.id: item.work for item in actions.submit}
        for round_ in {item.work.round for item in actions.submit if item.work.kind == "lease"}:
            self.on_lease(round_)

    def answers(self, kind):
        return [result for result in self.results if not result.failure and self.works[result.work_id].kind == kind]

    def require_equal_replicas(self):
        by_version = {}
        assert not any("differs" in result.metrics for result in self.results)
        for result in (*self.answers("step"), *self.answers("verify")):
            version = self.works[result.work_id].kind, self.works[result.work_id].params["version"]
            assert by_version.setdefault(version, result.metrics["checksum"]) == result.metrics["checksum"]


class StopAfterRounds(StopAfter):
    def observe(self, batch, actions):
        self.left -= len(actions.closed)


def make_spec(state, task="tests.support.digits_task:MixedDigits", times=None, **train):
    spec = digits_spec(state, **{"workers": 3, "exchange": "collective", "epochs": 1, "batch_size": 50, **train})
    return spec.model_copy(update={"task": task, "times": spec.times.model_copy(update=times or {})})


def require_replay(outcome):
    assert outcome.outcome == "done", outcome.reason
    again = replay(outcome.folder)
    assert again.same
    assert again.weights_sha256 == outcome.weights_sha256 != ""


def test_overlapped_steps_survive_a_kill_and_a_freeze_with_the_bits_of_their_replay(tmp_path):
    workers, frozen = Workers(), []

    def sabotage(round_):
        if round_ >= 3 and not watcher.left and "killed" not in frozen:
            frozen.append("killed")
            os.kill(workers.pids()["worker-1"], signal.SIGKILL)
        elif round_ >= 6 and len(frozen) == 1 and watcher.left:
            frozen.append(workers.pids()["worker-2"])
            os.kill(frozen[1], signal.SIGSTOP)
        elif len(frozen) == 2 and any(one.failure and one.failure.cause is Cause.SILENT for one in watcher.results):
            frozen.append("thawed")
            os.kill(frozen[1], signal.SIGCONT)

    watcher = Watcher(sabotage)
    options = {"model": WIDE, "min_workers": 1, "epochs": 2, "clip_norm": 1.0, "micro_batch_size": 30}
    outcome = start(make_spec(tmp_path, **options), open_pool=workers.open_pool, observers=[watcher])
    require_replay(outcome)
    watcher.require_equal_replicas()
    assert "worker-1" in watcher.left
    assert any(
        result.worker == "worker-2" and result.failure.cause is Cause.SILENT
        for result in watcher.results
        if result.failure
    )
    assert any(
        times.backward_s for result in watcher.results if result.report for times in decode_report(result.report).times
    )
    assert len(watcher.answers("load")) == 1
    assert not any(result.outputs for result in watcher.results if watcher.works[result.work_id].kind == "lease")


@pytest.mark.parametrize(
    "options",
    [
        {"local_steps": 2, "optimizer": {"name": "adam", "lr": 0.003}, "average": "ema", "epochs": 2},
        pytest.param({"gradients_per_round": 4, "model": WIDE, "epochs": 2}, marks=pytest.mark.soak),
    ],
)
def test_a_resumed_run_has_its_steps_recomputed_by_workers_and_ends_as_a_replay(tmp_path, options):
    spec, stop = make_spec(tmp_path, times={"snapshot_s": 0.01}, **options), StopAfterRounds(4)
    first = start(spec, open_pool=Workers().open_pool, observers=[stop], stop=stop)
    assert first.outcome == "interrupted"
    shutil.rmtree(get_shared_memory_path(first.folder), ignore_errors=True)
    watcher = Watcher()
    require_replay(resume(first.folder, open_pool=Workers().open_pool, observers=[watcher]))
    watcher.require_equal_replicas()
    assert watcher.answers("load")


@pytest.mark.parametrize("dtype", ["int32", "float32"])
def test_two_workers_equal_torch_on_the_joined_batch(tmp_path, dtype):
    spec = make_spec(tmp_path, "tests.support.digits_task:Digits", workers=2, clip_norm=0.5, exchange_dtype=dtype)
    outcome = start(spec, open_pool=Workers().open_pool)
    context = Context(Digits(), spec.seed)
    model = context.new_model({}).module
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for indices in context.order(0).split(100):
        inputs, targets = context.batch(Split.TRAIN, indices)
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
    torch.testing.assert_close(load_file(outcome.folder / "model.safetensors"), dict(model.state_dict()))


class FaultyMemoryDigits(Digits):
    """In a process whose environment has CORRUPT_ONCE, one weight changes after the third optimizer step."""

    def model(self, width: int = 32) -> nn.Module:
        if marker := os.environ.pop("CORRUPT_ONCE", ""):
            checksum, steps = Replica.checksum, count(1)

            def corrupt_and_sum(replica: Replica) -> float:
                if next(steps) == 3:
                    replica.weights[PARAMETERS][7] += 1.0
                    Path(marker).touch()
                return checksum(replica)

            Replica.checksum = corrupt_and_sum
        return super().model(width)


def test_a_corrupted_replica_is_repaired_from_a_peer_and_the_run_keeps_its_bits(tmp_path):
    watcher, marker = Watcher(), tmp_path / "corrupted"
    workers = Workers({"CORRUPT_ONCE": str(marker)}, only="worker-0")
    torch.manual_seed(1)
    save_file(Digits().model().state_dict(), base := tmp_path / "base.safetensors")
    spec = make_spec(tmp_path, f"{__name__}:FaultyMemoryDigits", start=str(base), frozen=["0.*"], average="ema")
    outcome = start(spec, open_pool=workers.open_pool, observers=[watcher])
    assert marker.exists()
    checksums = {}
    for result in watcher.answers("verify"):
        version = watcher.works[result.work_id].params["version"]
        checksums.setdefault(version, {})[result.worker] = result.metrics["checksum"]
    (wrong,) = (by_worker for by_worker in checksums.values() if len(set(by_worker.values())) > 1)
    assert wrong["worker-0"] != wrong["worker-1"] == wrong["worker-2"]
    assert len(checksums[max(checksums)]) == 3
    repairs = [work for work in watcher.works.values() if work.kind == "transfer" and work.params["version"] == 3]
    assert [work.place.worker for work in repairs if "from" in work.params] == ["worker-0"]
    assert "worker-0" in dict(outcome.rows)["warning"]
    assert not watcher.left
    require_replay(outcome)


def test_a_missing_network_interface_is_reported_before_training(tmp_path):
    watcher, workers = Watcher(), Workers({"GLOO_SOCKET_IFNAME": "nowhere0"})
    outcome = start(make_spec(tmp_path, workers=2), open_pool=workers.open_pool, observers=[watcher])
    assert outcome.outcome == "failed"
    assert "nowhere0" in outcome.reason
    assert not watcher.answers("lease")


@pytest.mark.soak
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_a_floating_point_exchange_trains_and_replays_decisions_only(tmp_path, dtype):
    watcher = Watcher()
    spec = make_spec(tmp_path, exchange_dtype=dtype)
    outcome = start(spec, open_pool=Workers().open_pool, observers=[watcher])
    watcher.require_equal_replicas()
    again = replay(outcome.folder)
    assert (outcome.outcome, again.same, again.exact) == ("done", True, False)


@pytest.mark.soak
@pytest.mark.parametrize("victims", [["worker-1"], ["worker-0", "worker-1", "worker-2"]], ids=["one", "all"])
def test_a_float32_run_with_killed_workers_and_a_resume_ends_with_the_weights_of_an_exact_one(tmp_path, victims):
    options = {"task": "tests.support.digits_task:Digits", "gradients_per_round": 3, "epochs": 4, "optimizer": GENTLE}
    workers = Workers()
    alive = list(victims)

    def kill(round_):
        while round_ >= 3 and alive:
            os.kill(workers.pids()[alive.pop()], signal.SIGKILL)

    watcher = Watcher(kill)
    stop = StopAfterRounds(16)
    spec = make_spec(tmp_path, exchange_dtype="float32", **options)
    first = start(spec, open_pool=workers.open_pool, observers=[watcher, stop], stop=stop)
    assert first.outcome == "interrupted"
    assert set(watcher.left) == set(victims)
    shutil.rmtree(get_shared_memory_path(first.folder), ignore_errors=True)
    resumed = resume(first.folder, open_pool=Workers().open_pool)
    exact = start(make_spec(tmp_path, **options), open_pool=open_inline_pool)
    torch.testing.assert_close(*(load_file(run.folder / "model.safetensors") for run in (resumed, exact)))
