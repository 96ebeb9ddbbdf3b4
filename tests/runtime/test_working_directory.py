"""Resume, replay and later stages use the run's original working directory."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from ripieno.cluster.worker_connections import SessionCredentials
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.lifecycle.multi_stage_run import resume_chain, run_chain
from ripieno.orchestrator.runs.lifecycle.run_folder_creation import build_start_record
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.runtime.workers.python_hash_seed import HASH_SEED
from ripieno.orchestrator.runtime.workers.worker_launch import describe_members
from ripieno.orchestrator.runtime.workers.worker_main_loop import prepare
from ripieno.orchestrator.runtime.workers.worker_process_setup import TaskSettings
from ripieno.orchestrator.spec import Spec
from tests.support.digits_runs import StopAfter, digits_spec, open_inline_pool

pytestmark = pytest.mark.integration


TASK = """
from pathlib import Path

import numpy
import torch
from torch.utils.data import TensorDataset
from tests.support.digits_task import Digits

class Relative(Digits):
    def data(self, split):
        words = Path("words.txt").read_text().split()  # one class for each word, in the order of a set
        classes = {word: number for number, word in enumerate(set(words))}
        targets = torch.tensor([classes[word] for word in words])
        return TensorDataset(torch.linspace(0, 1, 64 * len(words)).reshape(len(words), 64), targets)
"""


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    (folder := tmp_path / "project").mkdir()
    (folder / "relative_task.py").write_text(TASK)
    (folder / "words.txt").write_text("one two three four five six seven eight nine ten " * 12)
    monkeypatch.syspath_prepend(str(folder))
    monkeypatch.chdir(folder)
    yield folder
    sys.modules.pop("relative_task", None)


@pytest.fixture
def other_folder(tmp_path: Path) -> Path:
    (folder := tmp_path / "elsewhere").mkdir()
    return folder


def spec(**changed: object) -> Spec:
    wanted = digits_spec(Path("runs"), epochs=1, batch_size=10, workers=2).model_dump(exclude_defaults=True)
    return Spec.model_validate({**wanted, "task": "relative_task:Relative", "storage": "copy", **changed})


def test_resume_and_replay_from_another_folder_resolve_relative_paths(
    project: Path, other_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stop = StopAfter(10)
    stopped = start(spec(), open_pool=open_inline_pool, observers=[stop], stop=stop, name="run")
    assert stopped.outcome == "interrupted"
    monkeypatch.chdir(other_folder)
    done = resume(stopped.folder, open_pool=open_inline_pool)
    assert done.outcome == "done"
    assert Path.cwd() == other_folder
    assert replay(done.folder).same
    assert list(other_folder.iterdir()) == []
    assert (project / "copy" / "run").is_dir()


def test_a_chain_resumed_from_another_folder_writes_its_stages_beside_itself(
    project: Path, other_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stages = {"then": [{"federate": {"workers": 2, "clients": 2, "rounds": 1, "aggregation": "fedavg"}}]}
    calls: list[str] = []

    def execute(stage: Spec, run: str, parent: str) -> Outcome:
        calls.append(run)
        stop = StopAfter(10 if len(calls) == 1 else 1000)
        if (folder := Path(stage.state) / run).exists():
            return resume(folder, open_pool=open_inline_pool)
        return start(stage, open_pool=open_inline_pool, observers=[stop], stop=stop, name=run, parent=parent)

    stopped = run_chain(spec(**stages), do=execute, name="chain")
    assert stopped.outcome == "interrupted"
    monkeypatch.chdir(other_folder)
    assert resume_chain(stopped.folder, do=execute).reason == ""
    assert {path.name for path in (project / "runs").iterdir()} == {"chain", "chain.1-train", "chain.2-federate"}
    assert list(other_folder.iterdir()) == []


def test_workers_use_the_runs_original_working_directory(
    project: Path, other_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(other_folder)
    prepare(TaskSettings("relative_task:Relative", 0, folder=str(project)), "aggregator")
    assert Path.cwd() == project
    prepare(TaskSettings("relative_task:Relative", 0, folder="/not/on/this/host"), "aggregator")
    assert Path.cwd() == project


def test_every_process_of_a_run_has_the_same_hash_seed(tmp_path: Path) -> None:
    calls = (
        "from ripieno.orchestrator.runtime.workers.python_hash_seed import init_command; "
        "init_command(); print(hash('word'))"
    )
    ours = {name: value for name, value in os.environ.items() if name != HASH_SEED}
    left, zero, other = (
        subprocess.check_output([sys.executable, "-c", calls], env=ours | given)
        for given in ({}, {HASH_SEED: "0"}, {HASH_SEED: "7"})
    )
    assert left == zero != other
    started = build_start_record(digits_spec(tmp_path), "run")
    assert started.hash_seed == os.environ.get(HASH_SEED, "0")
    members = describe_members(started, digits_spec(tmp_path), SessionCredentials("run", "", "", ""))
    assert {member.environment[HASH_SEED] for member in members} == {started.hash_seed}
