"""Whole runs on in-process pools: results, artifacts and resume."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from shutil import copytree, rmtree
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, load_model
from torch.nn import functional

from ripieno.cluster.shared_memory import SharedFolder, SharedMemoryFull
from ripieno.orchestrator.engine.core.engine_interfaces import Pool
from ripieno.orchestrator.engine.core.messages import DecisionRecord, Ref, Work
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.journal.records import Ended, Resumed, Started
from ripieno.orchestrator.engine.storage.run_folder import get_shared_memory_path
from ripieno.orchestrator.engine.tensor_store.shared_memory_store import SharedValues
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults
from ripieno.orchestrator.errors import CopyConflict, JournalDamaged, RunExists, RunExistsInStorage, ValueStoreFull
from ripieno.orchestrator.records.stored_outcomes import read_decisions
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.replay.journal_replay import ReplayCheck
from ripieno.orchestrator.runs.replay.restore_backup import fetch_run
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.runtime.models.final_checkpoint import load_final_checkpoint
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.orchestrator.spec import Spec, SpecInvalid
from ripieno.trainers import Context, Split
from ripieno.trainers.training.epoch_batches import make_permutation
from tests.support.digits_runs import (
    StopAfter,
    digits_spec,
    make_deterministic_pool,
    make_virtual_opener,
    open_inline_pool,
)
from tests.support.digits_task import Digits
from tests.support.soak_marks import soak_only

pytestmark = pytest.mark.integration


FAULTS = Faults(crash=0.02, back_s=1.5, lost=0.002, lost_after_s=4.0, duplicate=0.1, slow=0.1)


def plain_training_loop(spec: Any) -> dict[str, torch.Tensor]:
    """Train the same model on the same batches with the same optimizer, in plain PyTorch."""
    task, train = Digits(), spec.train
    torch.manual_seed(spec.seed)
    model = task.model()
    optimizer = torch.optim.SGD(model.parameters(), **train.optimizer.options)
    x, y = task.data(Split.TRAIN).tensors  # type: ignore[attr-defined]
    for epoch in range(int(train.epochs)):
        for indices in make_permutation(len(x), spec.seed, epoch).split(train.batch_size):
            optimizer.zero_grad()
            functional.cross_entropy(model(x[indices]), y[indices]).backward()
            optimizer.step()
    return dict(model.state_dict())


def test_one_worker_equals_the_plain_training_loop_bit_for_bit(tmp_path: Path) -> None:
    spec = digits_spec(tmp_path, workers=1)
    outcome = start(spec, open_pool=open_inline_pool)
    assert outcome.model_file is not None
    ours, plain = load_file(outcome.model_file), plain_training_loop(spec)
    assert ours.keys() == plain.keys()
    assert all(torch.equal(ours[name], plain[name]) for name in plain)


def test_four_synchronous_workers_equal_one_with_four_times_the_batch(tmp_path: Path) -> None:
    """1,200 samples: 24 blocks of 50 on four workers against 6 of 200 on one, for less than 10 steps."""
    four = start(digits_spec(tmp_path, batch_size=50, epochs=1), open_pool=open_inline_pool)
    one = start(digits_spec(tmp_path, batch_size=200, epochs=1, workers=1), open_pool=open_inline_pool)
    assert four.model_file is not None
    assert one.model_file is not None
    ours, reference = load_file(four.model_file), load_file(one.model_file)
    for name in reference:
        assert float((ours[name] - reference[name]).norm() / reference[name].norm()) <= 1e-6


@pytest.mark.parametrize("quorum", ["full", "dynamic", *soak_only({"static": {"k": 3}}, "dbw", "rate", "adasync")])
def test_a_run_with_faults_equals_its_replay(tmp_path: Path, quorum: Any) -> None:
    outcome = start(digits_spec(tmp_path, quorum=quorum), open_pool=make_virtual_opener(FAULTS))
    again = replay(outcome.folder)
    assert outcome.outcome == "done"
    assert again.same
    assert again.weights_sha256 == outcome.weights_sha256 != ""
    assert again.decisions > 0


def test_equal_specs_and_seeds_give_equal_runs(tmp_path: Path) -> None:
    one, other = (
        start(digits_spec(tmp_path, quorum="dynamic"), open_pool=make_virtual_opener(FAULTS), name=name)
        for name in ("one", "other")
    )
    assert one.weights_sha256 == other.weights_sha256
    assert list(read_decisions(one.folder)) == list(read_decisions(other.folder))


def test_a_run_writes_its_model_and_journal_and_frees_shared_memory(tmp_path: Path) -> None:
    outcome = start(digits_spec(tmp_path), open_pool=open_inline_pool, name="kept")
    model = Digits().model()
    assert outcome.model_file is not None
    load_model(model, outcome.model_file)
    x, y = Digits().data(Split.TEST).tensors  # type: ignore[attr-defined]
    assert float((model(x).argmax(1) == y).double().mean()) == pytest.approx(outcome.metrics["test_accuracy"])
    assert not get_shared_memory_path(outcome.folder).exists()
    *_, last = JournalReader(outcome.folder / "journal").records()
    assert isinstance(last, Ended)
    assert last.outcome == "done"


def test_a_stopped_run_resumes_and_equals_its_replay(tmp_path: Path) -> None:
    stop = StopAfter(40)
    stopped = start(digits_spec(tmp_path), open_pool=open_inline_pool, observers=[stop], stop=stop)
    assert stopped.outcome == "interrupted"
    assert not stopped.weights_sha256
    done = resume(stopped.folder, open_pool=open_inline_pool)
    assert done.outcome == "done"
    assert done.rounds > stopped.rounds > 0
    assert replay(done.folder).weights_sha256 == done.weights_sha256
    assert sum(isinstance(record, Resumed) for record in JournalReader(done.folder / "journal").records()) == 1


def test_starting_from_an_existing_model_resets_the_optimizer_state(tmp_path: Path) -> None:
    plain = {"name": "sgd", "lr": 0.1}
    first = start(
        digits_spec(tmp_path, workers=1, epochs=1, optimizer=plain), open_pool=open_inline_pool, name="before"
    )
    stood = start(
        digits_spec(tmp_path, workers=1, epochs=0.1, optimizer={"name": "sgd", "lr": 1e-30}, start="run:before"),
        open_pool=open_inline_pool,
    )
    assert stood.weights_sha256 == first.weights_sha256
    assert replay(stood.folder).same


def test_a_continued_training_equals_one_uninterrupted_training(tmp_path: Path) -> None:
    """The optimizer, schedule and data order continue; the first two epochs are not repeated."""
    settings: dict[str, Any] = {
        "workers": 1,
        "optimizer": {"name": "adamw", "lr": 0.01},
        "learning_rate_schedule": {"name": "CosineAnnealingLR", "T_max": 60},
        "checkpoints": {"every": {"epochs": 1}},
    }
    start(digits_spec(tmp_path, epochs=2, **settings), open_pool=open_inline_pool, name="first")
    second = start(
        digits_spec(tmp_path, epochs=3, continues="fir", **settings), open_pool=open_inline_pool, name="second"
    )
    whole = start(digits_spec(tmp_path, epochs=3, **settings), open_pool=open_inline_pool, name="whole")
    assert second.weights_sha256 == whole.weights_sha256
    assert second.rounds == 24  # an epoch
    assert replay(second.folder).same
    with pytest.raises(SpecInvalid) as refused:
        check(digits_spec(tmp_path, epochs=2, continues="whole").model_dump(mode="json"))
    refused.match(r"train\.continues .*train\.optimizer\.name .*adamw.*sgd")
    refused.match(r"train\.epochs .*\b2\b.*whole .*\b3\b")
    names = [file.name for file in (second.folder / "checkpoints").glob("step-*.safetensors")]
    assert names == ["step-00000072.safetensors"]
    rmtree(whole.folder / "values")
    with pytest.raises(SpecInvalid, match=r"train\.continues 'whole' .*deleted"):
        check(digits_spec(tmp_path, epochs=4, continues="whole", **settings).model_dump(mode="json"))


def test_damaged_persisted_values_are_recomputed(tmp_path: Path) -> None:
    stop = StopAfter(40)
    stopped = start(digits_spec(tmp_path), open_pool=open_inline_pool, observers=[stop], stop=stop)
    persisted = list((stopped.folder / "values").iterdir())
    assert persisted
    for file in persisted:
        file.write_bytes(file.read_bytes()[:-1])
    done = resume(stopped.folder, open_pool=open_inline_pool)
    assert done.outcome == "done"
    assert replay(done.folder).weights_sha256 == done.weights_sha256


@pytest.mark.slow
def test_a_finished_run_keeps_only_its_final_values(tmp_path: Path) -> None:
    done = start(digits_spec(tmp_path, epochs=20), open_pool=make_virtual_opener())
    assert len(list((done.folder / "snapshots").iterdir())) > 1
    assert sorted(file.name.split(".")[1] for file in (done.folder / "values").iterdir()) == ["optimizer", "weights"]
    assert load_final_checkpoint(done.run, tmp_path).epoch == 20


def test_a_run_that_cannot_be_resumed_stores_its_weights_once(tmp_path: Path) -> None:
    search = {"workers": 1, "space": {"optimizer.lr": {"log": [0.01, 0.1]}}, "method": "random", "trials": 3, "keep": 3}
    spec = check(
        {
            "task": "tests.support.digits_task:Digits",
            "state": str(tmp_path),
            "tracking": {"enabled": False},
            "search": search,
        }
    )
    done = start(spec, open_pool=open_inline_pool)
    assert len(list((done.folder / "models").iterdir())) == 3
    assert not list((done.folder / "values").iterdir())
    assert replay(done.folder).weights_sha256 == done.weights_sha256
    assert resume(done.folder, open_pool=open_inline_pool).weights_sha256 == done.weights_sha256


def test_resuming_a_finished_run_returns_the_same_outcome(tmp_path: Path) -> None:
    done = start(digits_spec(tmp_path), open_pool=open_inline_pool)
    records = len(list(JournalReader(done.folder / "journal").records()))
    assert resume(done.folder, open_pool=open_inline_pool) == done
    assert len(list(JournalReader(done.folder / "journal").records())) == records


def test_a_name_in_use_is_rejected_and_the_existing_run_is_kept(tmp_path: Path) -> None:
    start(digits_spec(tmp_path, epochs=0.1), open_pool=open_inline_pool, name="mine")
    before = {path: path.read_bytes() for path in (tmp_path / "mine").rglob("*") if path.is_file()}
    with pytest.raises(RunExists, match="ripieno resume mine"):
        start(digits_spec(tmp_path), open_pool=open_inline_pool, name="mine")
    assert {path: path.read_bytes() for path in (tmp_path / "mine").rglob("*") if path.is_file()} == before


def test_a_task_that_raises_fails_the_run_with_its_own_traceback_first(tmp_path: Path) -> None:
    spec = digits_spec(tmp_path).model_copy(update={"task": "tests.runs.test_run:Broken"})
    outcome = start(spec, open_pool=open_inline_pool)
    assert outcome.outcome == "failed"
    assert outcome.reason.startswith("Traceback")
    assert "the user's own mistake" in outcome.reason
    assert resume(outcome.folder, open_pool=open_inline_pool).outcome == "failed"


class Broken(Digits):
    def loss(self, model: Any, batch: Any) -> torch.Tensor:
        raise RuntimeError("the user's own mistake")


@pytest.mark.slow
def test_a_truncated_journal_is_backed_up_and_resumed(tmp_path: Path) -> None:
    stop = StopAfter(600)
    storage = tmp_path / "elsewhere"
    spec = digits_spec(tmp_path / "runs", epochs=20, quorum={"static": {"k": 2}}).model_copy(
        update={"keep_journal": "since_snapshot", "storage": str(storage)}
    )
    stopped = start(spec, open_pool=make_virtual_opener(), observers=[stop], stop=stop)
    with pytest.raises(JournalDamaged, match="keep_journal"):
        list(JournalReader(stopped.folder / "journal").records())
    done = resume(stopped.folder, open_pool=make_virtual_opener())
    assert done.outcome == "done"
    assert "not counted" not in dict(done.rows)
    assert done.rounds > stopped.rounds > 0
    assert done.metrics["test_accuracy"] > 0.8
    assert (storage / done.run / "journal" / "manifest.json").exists()
    assert list((storage / done.run / "values").iterdir())


def test_a_run_that_lost_its_disk_resumes_from_its_backup(tmp_path: Path) -> None:
    storage, state = tmp_path / "elsewhere", tmp_path / "runs"
    spec = digits_spec(state).model_copy(update={"storage": str(storage)})
    stop = StopAfter(40)
    stopped = start(spec, open_pool=open_inline_pool, observers=[stop], stop=stop)
    with pytest.raises(RunExists):
        fetch_run(str(storage), stopped.run, state)
    rmtree(state)
    assert fetch_run(str(storage), stopped.run, state) == ()
    done = resume(stopped.folder, open_pool=open_inline_pool)
    assert done.outcome == "done"
    assert replay(done.folder).weights_sha256 == done.weights_sha256
    with pytest.raises(JournalDamaged):
        fetch_run(str(storage), "never", state)


def test_a_run_whose_name_is_taken_in_its_storage_is_refused_before_anything_is_written(tmp_path: Path) -> None:
    storage = {"storage": str(tmp_path / "elsewhere")}
    start(digits_spec(tmp_path / "lost").model_copy(update=storage), open_pool=open_inline_pool, name="mine")
    with pytest.raises(RunExistsInStorage, match="ripieno restore mine --storage"):
        start(digits_spec(tmp_path / "runs").model_copy(update=storage), open_pool=open_inline_pool, name="mine")
    assert not (tmp_path / "runs" / "mine").exists()


def test_an_engine_fails_when_another_takes_over_its_backup(tmp_path: Path) -> None:
    storage = tmp_path / "elsewhere"
    stop = StopAfter(40)
    spec = digits_spec(tmp_path / "runs").model_copy(update={"storage": str(storage)})
    stopped = start(spec, open_pool=open_inline_pool, observers=[stop], stop=stop)
    copytree(tmp_path / "runs", tmp_path / "twin")
    resume(tmp_path / "twin" / stopped.run, open_pool=open_inline_pool)
    with pytest.raises(CopyConflict):
        resume(stopped.folder, open_pool=make_virtual_opener())


def test_a_stale_outcome_file_is_ignored(tmp_path: Path) -> None:
    """Killed between the journal's last record and the file."""
    stop = StopAfter(40)
    stopped = start(digits_spec(tmp_path), open_pool=open_inline_pool, observers=[stop], stop=stop)
    before = (stopped.folder / "outcome.json").read_bytes()
    done = resume(stopped.folder, open_pool=open_inline_pool)
    (stopped.folder / "outcome.json").write_bytes(before)
    again = resume(stopped.folder, open_pool=open_inline_pool)
    assert (again.outcome, again.weights_sha256) == ("done", done.weights_sha256)
    assert resume(stopped.folder, open_pool=open_inline_pool) == again


def test_full_shared_memory_leaves_the_run_resumable(tmp_path: Path) -> None:
    def full_at_work_20(started: Started, spec: Spec, values: SharedFolder) -> Pool:
        execute = LocalTask(spec, started.paths).execute(SharedValues(values))

        def or_full(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
            if work.id == 20:
                raise SharedMemoryFull("/dev/shm/r", 9768, 4096)
            return execute(work)

        return make_deterministic_pool(4, or_full)

    spec = digits_spec(tmp_path, epochs=1)
    with pytest.raises(ValueStoreFull, match=r"9.8 kB.*4.1 kB.*ripieno resume full"):
        start(spec, open_pool=full_at_work_20, name="full")
    done = resume(tmp_path / "full", open_pool=open_inline_pool)
    assert (done.outcome, replay(done.folder).same) == ("done", True)


def test_run_files_are_readable_only_by_their_owner(tmp_path: Path) -> None:
    before = os.umask(0o022)
    try:
        storage = tmp_path / "elsewhere"
        spec = digits_spec(tmp_path / "runs", epochs=0.5).model_copy(update={"storage": str(storage)})
        done = start(spec, open_pool=open_inline_pool)
        fetch_run(str(storage), done.run, tmp_path / "again")
        assert os.umask(0o022) == 0o022, "the caller's umask is restored"
    finally:
        os.umask(before)
    left = [path for state in ("runs", "elsewhere", "again") for path in (tmp_path / state).rglob("*")]
    assert len(left) > 15
    assert [path for path in left if path.stat().st_mode & 0o077] == []


def test_an_interrupted_restore_leaves_nothing_and_can_be_repeated(tmp_path: Path) -> None:
    storage, state = tmp_path / "elsewhere", tmp_path / "runs"
    spec = digits_spec(state, epochs=0.5).model_copy(update={"storage": str(storage)})
    stop = StopAfter(10)
    stopped = start(spec, open_pool=open_inline_pool, observers=[stop], stop=stop)
    rmtree(state)
    *_, last = sorted((storage / stopped.run / "journal").glob("s*"))  # segments, snapshots
    data = last.read_bytes()
    last.unlink()
    last.mkdir()  # cannot be read
    with pytest.raises(OSError, match=last.name):
        fetch_run(str(storage), stopped.run, state)
    assert list(state.iterdir()) == []
    last.rmdir()
    last.write_bytes(data)
    assert fetch_run(str(storage), stopped.run, state) == ()
    assert [path.name for path in state.iterdir()] == [stopped.run]
    assert resume(stopped.folder, open_pool=open_inline_pool).outcome == "done"


def test_decisions_record_the_quorum_size_and_reason(tmp_path: Path) -> None:
    outcome = start(digits_spec(tmp_path, quorum="dynamic"), open_pool=make_virtual_opener())
    decided = [record for record in read_decisions(outcome.folder) if isinstance(record, DecisionRecord)]
    assert decided[-1].decision.wait_for <= 3  # the fourth is five times slower
    assert all(record.decision.why for record in decided)
    assert outcome.time_saved is not None
    assert outcome.time_saved.full_s > 2 * outcome.time_saved.actual_s


def test_the_reference_loop_uses_the_workers_data_order() -> None:
    """Checks the loop above: it uses the same permutation as the gradient operation."""
    context = Context(Digits(), seed=3)
    assert torch.equal(context.order(1), make_permutation(1200, 3, 1))


def test_a_replay_with_different_decisions_reports_the_divergence_and_stops(tmp_path: Path) -> None:
    outcome = start(digits_spec(tmp_path, epochs=1), open_pool=open_inline_pool)
    other = ReplayCheck(build_core(digits_spec(tmp_path, epochs=1, quorum={"static": {"k": 1}})))
    other.run(JournalReader(outcome.folder / "journal").records())
    assert len(other.differing) == 1
    assert other.differing[0].startswith("journal entry "), other.differing


def test_a_learning_rate_of_zero_does_not_break_a_quorum_that_uses_it(tmp_path: Path) -> None:
    falls = {"name": "ExponentialLR", "gamma": 1e-99}
    spec = digits_spec(tmp_path, epochs=0.5, local_steps=2, quorum="dynamic", learning_rate_schedule=falls)
    assert start(spec, open_pool=open_inline_pool).outcome == "done"
