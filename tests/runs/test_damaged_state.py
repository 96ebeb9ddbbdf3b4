"""A resume continues from the newest whole state, or fails and deletes nothing. The oracle is the undamaged run."""

import shutil
from pathlib import Path

import pytest

from ripieno.errors import JournalDamaged
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.preflight.validate_spec import check_statically
from tests.support.digits_runs import StopAfter, open_inline_pool

pytestmark = pytest.mark.integration

VERBS = {
    "train": {"epochs": 2},
    "search": {"trials": 6, "space": {"optimizer.lr": {"log": [0.01, 0.1]}}, "confirm": None},
    "federate": {"clients": 3, "rounds": 8, "aggregation": "fedavg"},
}


def flip_byte(file):
    content = bytearray(file.read_bytes())
    content[-2] ^= 1
    file.write_bytes(content)


DAMAGES = Path.unlink, lambda file: file.write_bytes(file.read_bytes()[:50]), flip_byte


def read_state(folder):
    return {file: file.read_bytes() for part in ("snapshots", "values") for file in (folder / part).iterdir()}


@pytest.mark.parametrize("keep_journal", ["all", pytest.param("since_snapshot", marks=pytest.mark.soak)])
@pytest.mark.parametrize("verb", ["train", *(pytest.param(verb, marks=pytest.mark.soak) for verb in [*VERBS][1:])])
def test_any_damage_of_snapshots_or_tensors_is_repaired_or_reported(tmp_path, monkeypatch, verb, keep_journal):
    monkeypatch.chdir(tmp_path)
    spec = {"task": "tests.support.digits_task:Digits", verb: {"workers": 1, **VERBS[verb]}}
    spec = check_statically({**spec, "keep_journal": keep_journal, "tracking": {"enabled": False}})
    expected = start(spec, open_pool=open_inline_pool).weights_sha256
    folder = start(spec, open_pool=open_inline_pool, observers=[stop := StopAfter(6)], stop=stop).folder
    for _ in range(3):
        stop = StopAfter(3)
        assert resume(folder, open_pool=open_inline_pool, observers=[stop], stop=stop).outcome == "interrupted"
    shutil.copytree(folder, "whole")
    for part, count in (("snapshots", 1), ("snapshots", 99), ("values", 1), ("values", 99)):
        for damage in DAMAGES:
            shutil.rmtree(folder)
            shutil.copytree("whole", folder)
            for file in sorted((folder / part).iterdir(), key=lambda file: -file.stat().st_mtime_ns)[:count]:
                damage(file)
            before = read_state(folder)
            try:
                outcome = resume(folder, open_pool=open_inline_pool)
            except JournalDamaged as error:
                reason = error.reason
            else:
                assert (outcome.outcome, outcome.weights_sha256) == ("done", expected), (part, count, outcome.reason)
                continue
            assert keep_journal != "all"
            assert part.removesuffix("s") in reason.partition("(")[2]
            assert read_state(folder) == before
