"""The Python functions that correspond to the commands."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
import torch

import ripieno
from ripieno.orchestrator.engine.storage.run_lookup import NoSuchRun
from ripieno.orchestrator.runs.lifecycle.multi_stage_run import run_chain
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.trainers.determinism import get_determinism, set_determinism
from tests.runs.test_chain import Stages, chain_spec
from tests.support.digits_runs import StopAfter, digits_spec, open_inline_pool
from tests.support.message_assertions import Mentions


def test_runs_are_listed_replayed_and_resumed_by_name(tmp_path: Path) -> None:
    stop = StopAfter(10)
    start(digits_spec(tmp_path), open_pool=open_inline_pool, name="stopped", stop=stop, observers=[stop])
    done = start(digits_spec(tmp_path, epochs=0.5), open_pool=open_inline_pool, name="whole")
    found = {run.name: (run.verb, run.status, run.folder) for run in ripieno.runs(state=tmp_path)}
    assert found == {
        "stopped": ("train", "interrupted", tmp_path / "stopped"),
        "whole": ("train", "done", tmp_path / "whole"),
    }
    newest = ripieno.runs(state=str(tmp_path))[0]
    assert (newest.metrics, newest.outcome) == (done.metrics, done)
    again = ripieno.replay("whole", state=tmp_path)
    assert (again.same, again.weights_sha256) == (True, done.weights_sha256)
    assert ripieno.resume("wh", state=tmp_path) == done, "a run that is done stays done"
    with pytest.raises(NoSuchRun, match="did you mean 'whole'"):
        ripieno.resume("whale", state=tmp_path)


def test_only_strict_refuses_a_nondeterministic_operation_and_off_replays_only_decisions(
    tmp_path: Path,
) -> None:
    spec = digits_spec(tmp_path, epochs=0.5).model_copy(update={"task": "tests.support.invalid_tasks:Nondeterministic"})
    refused = start(spec.model_copy(update={"deterministic": "strict"}), open_pool=open_inline_pool)
    assert refused.reason == Mentions("put_ … deterministic: strict")
    assert start(spec, open_pool=open_inline_pool, name="default").outcome == "done"
    again = ripieno.replay("default", state=tmp_path)
    assert (again.same, again.exact) == (True, True)
    done = start(spec.model_copy(update={"deterministic": "off"}), open_pool=open_inline_pool, name="let in")
    assert done.outcome == "done"
    again = ripieno.replay("let in", state=tmp_path)
    assert (again.same, again.exact) == (True, False)


def test_a_call_restores_threads_rngs_and_determinism(tmp_path: Path) -> None:
    start(digits_spec(tmp_path, epochs=0.5), open_pool=open_inline_pool, name="r")
    before = torch.get_num_threads(), get_determinism()
    try:
        torch.set_num_threads(3)
        set_determinism("warn")
        drawn = random.getstate(), torch.get_rng_state().tolist()
        assert ripieno.replay("r", state=tmp_path).same
        assert (torch.get_num_threads(), get_determinism()) == (3, "warn")
        assert (random.getstate(), torch.get_rng_state().tolist()) == drawn
    finally:
        torch.set_num_threads(before[0])
        set_determinism(before[1])


def test_a_chain_replay_matches_if_all_stages_do(tmp_path: Path) -> None:
    spec = chain_spec(tmp_path, then=[{"merge": {"workers": 2, "method": "uniform"}}])
    done = run_chain(spec, do=Stages(10**9).execute, name="c")
    again = ripieno.replay("c", state=tmp_path)
    assert (again.run, again.same, again.weights_sha256) == ("c", True, done.weights_sha256)
