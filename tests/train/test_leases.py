"""Faults inside a lease, on worker processes. The oracle is the same training in one process, step by step."""

import json
import os
import signal
import time
from collections import Counter
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from ripieno import Callback
from ripieno.orchestrator.engine.worker_pools.export_storage import ExportStorage
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.train.strategy import lease_messages
from ripieno.orchestrator.train.strategy.lease_messages import decode_report
from ripieno.orchestrator.train.worker.all_reduce_participant import Member
from ripieno.trainers.errors import ExchangeAborted
from tests.support.digits_runs import open_inline_pool
from tests.support.digits_task import MixedDigits
from tests.train.test_collective_processes import (
    GENTLE,
    WIDE,
    StopAfterRounds,
    Watcher,
    Workers,
    make_spec,
    require_replay,
)

pytestmark = pytest.mark.integration


FIXED = {"gradients_per_round": 4, "batch_size": 15, "min_workers": 1}
STEP = 11  # the fourth lease has the steps 8 to 15


def soak(*values):
    return pytest.param(*values, marks=pytest.mark.soak)


class Faulty(MixedDigits):
    """The variable FAULTS lists, by worker, a method of `Member` and what happens once after it in step STEP."""

    poisoned = False

    def model(self, width: int = 32):
        if faults := json.loads(os.environ.pop("FAULTS", "{}")):
            for name in {method for method, _ in faults.values()}:
                setattr(Member, name, self.wrap(getattr(Member, name), faults))
        return super().model(width)

    def wrap(self, method, faults):
        def run(member, work, *arguments):
            worker = member._session.worker
            with Path(os.environ["MARKERS"], method.__name__).open("a") as calls:
                calls.write(f"{work.params.get('chance')}\n")
            time.sleep(0.03 * (worker == "worker-2" and "chance" in work.params))
            name, fault = faults.get(worker, ("", ""))
            marker = Path(os.environ["MARKERS"], worker)
            if name != method.__name__ or work.round < STEP or marker.exists():
                return method(member, work, *arguments)
            marker.write_text(str(os.getpid()))
            self.poisoned = fault == "NaN"
            result = method(member, work, *arguments)
            time.sleep(600 if fault == "hang" else 0.2)  # the others get as far as they can
            if fault == "cut":
                raise ExchangeAborted("connection reset")
            if fault.startswith("SIG"):
                os.kill(os.getpid(), getattr(signal, fault))
            return result

        return run

    def loss(self, model, batch):
        loss, poisoned, self.poisoned = super().loss(model, batch), self.poisoned, False
        if poisoned:
            loss.register_hook(lambda gradient: gradient * torch.nan)
        return loss


class Steps(Watcher):
    def __init__(self):
        super().__init__()
        self.rows = []

    def observe(self, batch, actions):
        super().observe(batch, actions)
        self.rows += [row for row in actions.rows if "loss" in row.metrics]


def train(folder, faults, times=None, **options):
    watcher, workers = Steps(), Workers({"FAULTS": json.dumps(faults), "MARKERS": str(folder)})
    spec = make_spec(folder, f"{__name__}:Faulty", times, **options)
    outcome = start(spec, open_pool=workers.open_pool, observers=[watcher])
    require_replay(outcome)
    assert all((folder / worker).exists() for worker in faults)
    assert [row.step for row in watcher.rows] == list(range(1, outcome.rounds + 1))
    return outcome, watcher


def train_inline(folder, **options):
    return start(make_spec(folder, **options), open_pool=open_inline_pool, observers=[watcher := Steps()]), watcher


@pytest.mark.parametrize(
    ("faults", "loads"),
    [
        pytest.param({"worker-0": ("_step", "SIGKILL")}, 1, id="the reporter dies"),
        pytest.param({"worker-0": ("_reduce", "cut")}, 1, id="the reporter is a step behind"),
        pytest.param({f"worker-{rank}": ("_step", "SIGKILL") for rank in range(3)}, 2, id="all die"),
        pytest.param({"worker-1": ("_compute_gradient", "hang")}, 1, id="a gradient hangs"),
        soak({"worker-0": ("_reduce", "SIGSTOP")}, 1),
        soak({"worker-0": ("_reduce", "cut"), "worker-1": ("_reduce", "cut"), "worker-2": ("_step", "SIGKILL")}, 1),
        soak({"worker-0": ("_step", "SIGKILL"), "worker-1": ("_reduce", "cut")}, 1),
    ],
)
def test_a_fixed_batch_keeps_its_bits(tmp_path, faults, loads):
    times = {"hard_deadline_s": 10.0} if "hang" in str(faults) else {}
    outcome, watcher = train(tmp_path, faults, times, **FIXED)
    assert outcome.weights_sha256 == train_inline(tmp_path, workers=1, **FIXED)[0].weights_sha256
    assert len(watcher.answers("load")) == loads


@pytest.mark.parametrize("quorum", ["dynamic", *map(soak, ["full", "dbw", "rate", "adasync", {"static": {"k": 2}}])])
def test_each_batch_is_used_once_despite_nan_in_a_backward_pass_and_a_kill(tmp_path, quorum):
    faults = {"worker-1": ("_compute_gradient", "NaN"), "worker-2": ("_step", "SIGKILL")}
    _, watcher = train(tmp_path, faults, quorum=quorum, model=WIDE, optimizer=GENTLE, batch_size=15, min_workers=1)
    reports = [decode_report(result.report) for result in watcher.results if result.report]
    steps = {row.step: step for report in reports for row, step in zip(report.rows, report.steps, strict=True)}
    used = Counter(block for step in steps.values() for block in step.blocks)
    assert set(used.values()) == {1}
    assert used.keys() >= set(range(80))


@pytest.mark.parametrize(
    "options",
    [
        {"average": "ema", "learning_rate_schedule": {"name": "CosineAnnealingLR", "T_max": "100%"}},
        soak({"average": {"lawa": {"checkpoints": 3, "every": {"rounds": 4}}}, "precision": "float16"}),
        soak({"learning_rate_plateau": {"patience": 0}, "evaluate_every": {"rounds": 6}}),
        soak({"gradients_per_round": 2, "elastic_batch": {"max": 40}}),
    ],
)
def test_leases_change_no_metric_or_checkpoint_and_need_no_request_per_step(tmp_path, options):
    options = {"batch_size": 10, "checkpoints": {"every": {"rounds": 9}, "keep": 9}, **options}
    (leased, ours), (inline, theirs) = train(tmp_path, {}, **options), train_inline(tmp_path, **options)
    assert leased.weights_sha256 == inline.weights_sha256
    assert [row.metrics for row in ours.rows] == [pytest.approx(row.metrics, rel=1e-9) for row in theirs.rows]
    saved, expected = (
        {file.name: load_file(file) for file in run.folder.glob("checkpoints/*")} for run in (leased, inline)
    )
    assert len(saved) >= 4
    torch.testing.assert_close(saved, expected, rtol=0, atol=0)
    assert {"gradient", "reduce", "step"}.isdisjoint(work.kind for work in ours.works.values())
    assert {worker.answered for worker in leased.workers} == {leased.rounds} or "elastic_batch" in options


@pytest.mark.parametrize("storage", ["shared", "another folder", soak("missing")])
def test_workers_write_their_shards_if_they_can_and_a_resume_reads_them(tmp_path, monkeypatch, storage):
    store, add_folder, written = ExportStorage.store, ExportStorage.add_folder, []

    def redirect(self, assignment):
        if self.folder and storage != "shared":
            self.folder = str(tmp_path / ("other" if storage == "another folder" else "no/such"))
        return add_folder(self, assignment)

    monkeypatch.setattr(ExportStorage, "add_folder", redirect)
    monkeypatch.setattr(
        ExportStorage, "store", lambda self, result: written.append(bool(result.report)) or store(self, result)
    )

    class StopAfterShards(StopAfterRounds):
        def observe(self, batch, actions):
            self.left -= sum("shard" in completed.result.outputs for completed in actions.completed)
            if self.left > 0 and any("shard" in item.work.params for item in actions.submit):
                time.sleep(0.5)  # training pauses after its lease, so that it does not end before the writes

    options = {**FIXED, "epochs": 3, "evaluate_every": {"epochs": 9}}
    spec, stop, watcher = make_spec(tmp_path, times={"snapshot_s": 0.02}, **options), StopAfterShards(6), Watcher()
    first = start(spec, open_pool=Workers().open_pool, observers=[stop], stop=stop)
    assert first.outcome == "interrupted"
    assert (written[0], written[-1]) == (storage != "missing", storage == "shared")
    done = resume(first.folder, open_pool=Workers().open_pool, observers=[watcher])
    assert "shard.2" in watcher.works[watcher.answers("load")[0].work_id].inputs
    assert done.weights_sha256 == train_inline(tmp_path, workers=1, **options)[0].weights_sha256
    require_replay(done)


def test_a_straggler_is_reported_and_no_batch_is_discarded_twice(tmp_path):
    outcome, _ = train(
        tmp_path, {"worker-0": ("_compute_gradient", "pause")}, quorum={"static": {"k": 2}}, batch_size=10
    )
    assert max(Counter((tmp_path / "_compute_gradient").read_text().split()).values()) == 2
    assert next(worker.late for worker in outcome.workers if worker.worker == "worker-2") > 0
    assert outcome.time_saved is not None
    assert outcome.waiting is not None
    assert outcome.waiting.causes_s.keys() == {"slow_ranks", "unequal_batches", "data_loading", "pauses"}


def test_a_request_to_stop_ends_the_lease_in_progress(tmp_path, monkeypatch):
    class StopAtEvaluation(Callback):
        def on_evaluation(self, run, metrics):
            run.stop()

    monkeypatch.setattr(lease_messages, "LEASE_S", 30.0)
    workers = Workers({"FAULTS": json.dumps({"worker-0": ("_compute_gradient", "pause")}), "MARKERS": str(tmp_path)})
    spec = make_spec(tmp_path, f"{__name__}:Faulty", batch_size=2, optimizer=GENTLE, evaluate_every={"rounds": 80})
    outcome = start(spec, open_pool=workers.open_pool, callbacks=[StopAtEvaluation()])
    assert 80 < outcome.rounds < 160
    require_replay(outcome)


def test_a_checkpoint_that_is_lost_with_its_worker_is_replaced_by_a_later_one(tmp_path):
    checkpoints, times = {"every": {"rounds": 12}}, {"snapshot_s": 1000.0}
    outcome, _ = train(tmp_path, {"worker-0": ("_export", "SIGKILL")}, times, checkpoints=checkpoints, **FIXED)
    assert [file.stem for file in outcome.folder.glob("checkpoints/*")] == ["step-00000013"]
    assert "12" in dict(outcome.rows)["warning"]
