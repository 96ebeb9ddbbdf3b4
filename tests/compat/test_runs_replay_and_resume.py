"""Runs and queues of the releases since f0f68e89 explain themselves, replay and resume.

If one of these tests fails, a change altered what a strategy or quorum decides for stored runs. Apply the change only
to new runs, through an entry in `ripieno/_shared/behaviors.py`.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from msgspec import structs

from ripieno.orchestrator.controller.engine_processes import LocalEngines
from ripieno.orchestrator.controller.run_queue import Queue
from ripieno.orchestrator.engine.core.messages import EventBatch
from ripieno.orchestrator.records.stored_run_reader import list_stage_folders, read_run
from ripieno.orchestrator.runs.client.run_status import Status
from ripieno.orchestrator.runs.lifecycle.run_folder_creation import describe_this_machine
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.spec.top_level_schema import BEHAVIOR
from ripieno.trainers import make_deterministic
from tests.compat.public_surface import invoke
from tests.compat.stored_releases import (
    ALL,
    EIGHTH,
    FIFTH,
    FOURTH,
    RELEASES,
    SECOND,
    SEVENTH,
    SIXTH,
    THIRD,
    WITHOUT_MODEL,
    Unpack,
    describe_cpu,
    list_interrupted,
    list_runs,
    read_json,
)
from tests.search.test_search_on_another_machine import change_samplers
from tests.support.fork_server import get_fork_server
from tests.support.trial_tables import read_trials

BEHAVIORS = {SECOND: 1, THIRD: 2, FOURTH: 3, FIFTH: 4, SIXTH: 5, SEVENTH: 6, EIGHTH: 7}
FINISHED = [(release, name) for release in BEHAVIORS for name in list_runs(release, finished=True)]
INTERRUPTED = [
    pytest.param(release, *case.values, marks=case.marks) for release in BEHAVIORS for case in list_interrupted(release)
]


@pytest.fixture(params=BEHAVIORS)
def release(request: pytest.FixtureRequest) -> str:
    return request.param


def is_same_machine(release: str, folder: Path) -> bool:
    same_cpu = describe_cpu() == (RELEASES / release / "cpu.txt").read_text()
    return same_cpu and read_run(folder).started.fingerprint == describe_this_machine()


def has_exact_hashes(folder: Path) -> bool:
    """A replay tolerates other hashes in a release's search, so this compares them itself."""
    run = read_run(folder)
    core, batches = build_core(run.spec), [record for record in run.journal.records() if isinstance(record, EventBatch)]
    return all(core.state.decisions == batch.decisions and core.handle(batch) for batch in batches)


def check_replay(release: str, folder: Path) -> None:
    """Decisions are the same everywhere, and weights and predictions on the kind of machine that stored the run."""
    for part in list_stage_folders(folder):
        replayed = replay(part)
        assert replayed.ended
        assert not replayed.differing or (read_run(part).spec.predict and not is_same_machine(release, part))
        assert not replayed.unmade or not read_run(part).spec.task
        assert replayed.decisions or read_run(part).spec.command
        assert replayed.weights_sha256 or folder.name.startswith(WITHOUT_MODEL)
        if is_same_machine(release, part):
            assert not read_run(part).spec.search or has_exact_hashes(part)
            assert replayed.weights_sha256 == replayed.journalled_sha256


@pytest.mark.parametrize(("release", "name"), FINISHED)
def test_a_finished_run_shows_its_decisions_and_replays(unpack: Unpack, release: str, name: str) -> None:
    folder = unpack(release, name) / name
    assert read_run(folder).spec.behavior == BEHAVIORS[release]
    assert all(span["why"] for span in read_json("show", name, "--why"))
    check_replay(release, folder)


@pytest.mark.parametrize(("release", "name"), INTERRUPTED)
def test_an_interrupted_run_resumes(unpack: Unpack, release: str, name: str) -> None:
    folder = unpack(release, name) / name
    assert read_json("show", name, "--why")
    if name.startswith("frozen"):
        make_deterministic(1)  # the thread count is part of the machine
        if not is_same_machine(release, folder):
            pytest.skip("a snapshot holds a hash of the frozen parameters' initial bits, which differ between CPUs")
    assert read_json("resume", name)[-1]["outcome"] == "done"
    assert {read_run(part).spec.behavior for part in list_stage_folders(folder)} == {BEHAVIORS[release]}
    check_replay(release, folder)


@pytest.mark.parametrize("name", ["tpe", "tpe-killed", "ray-function"])
def test_a_stored_search_opens_with_a_sampler_that_suggests_other_values(unpack: Unpack, monkeypatch, name) -> None:
    folder = unpack(THIRD, name) / name
    stored = json.loads(max((folder / "snapshots").iterdir()).read_text())["state"][1][1]["configs"]
    change_samplers(monkeypatch)
    assert read_json("show", name, "--why")
    assert read_json("resume", name)[-1]["outcome"] == "done"
    assert [trial.config for trial in read_trials(read_run(folder).files)[1]][: len(stored)] == stored
    assert not replay(folder).differing


@pytest.mark.parametrize("release", ALL)
def test_a_stored_search_is_extended(unpack: Unpack, release: str) -> None:
    folder = unpack(release, "search") / "search"
    shutil.copy(folder / "spec.json", "spec.json")
    invoke("run", "spec.json", "--name", "more", "--set", "search.extends=search")
    old, new = (
        [trial.config for trial in read_trials(read_run(run).files)[1]] for run in (folder, folder.with_name("more"))
    )
    assert new[: len(old)] == old
    assert len(set(map(str, new)) - set(map(str, old))) == len(new) - len(old) > 0


def test_warnings_about_a_moved_run_stay_out_of_the_json(unpack: Unpack, release: str) -> None:
    unpack(release, "merge-stopped")
    (replayed,) = read_json("replay", "merge-stopped")
    assert replayed["differing"] == []


def test_the_command_that_began_a_run_resumes_it(unpack: Unpack, release: str) -> None:
    folder = unpack(release, "train-stopped") / "train-stopped"
    shutil.copy(folder / "spec.json", "spec.json")
    assert read_json("run", "spec.json", "--name", folder.name, "--resume")[-1]["outcome"] == "done"
    assert read_run(folder).spec.behavior == BEHAVIORS[release]


def test_a_finished_run_is_continued_with_its_optimizer_state(unpack: Unpack, release: str) -> None:
    spec = json.loads((unpack(release, "train") / "train/spec.json").read_text())
    Path("spec.json").write_text(json.dumps(spec))
    lines = read_json("run", "spec.json", "--set", "train.continues=train", "--set", "train.epochs=5")
    assert (lines[-1]["outcome"], lines[-1]["done"]) == ("done", pytest.approx(5, abs=0.2))
    assert read_run(Path(lines[-1]["folder"])).spec.behavior == spec.get("behavior", BEHAVIOR)


def test_a_queue_keeps_its_runs_and_their_behavior(unpack: Unpack, release: str, project: Path) -> None:
    queue = Queue(unpack(release, state="queue"))
    entries = {name: queue.get(name) for name in ("done", "paused", "waiting")}
    assert {name: entry.status for name, entry in entries.items()} == {name: Status(name) for name in entries}

    waiting = entries["waiting"]
    queue.add(structs.replace(waiting, spec={**waiting.spec, "behavior": BEHAVIOR}))  # submitted again
    assert queue.get("waiting").spec == waiting.spec

    here: dict[str, Any] = {"spec": {**waiting.spec, "state": str(queue.state)}, "cwd": str(project)}
    words = LocalEngines(queue.folder, get_fork_server())._build_command(structs.replace(waiting, **here)).words
    invoke(*words)
    assert read_run(queue.state / "waiting").spec.behavior == BEHAVIORS[release]
    check_replay(release, queue.state / "waiting")
    check_replay(release, queue.state / "done")
