"""Runs resume and replay when samplers and quorums compute other values, as on another CPU or with a later library."""

import math
from random import Random
from shutil import rmtree

import pytest

from ripieno.orchestrator.engine.components import make_quorum
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.spec import Spec
from tests.search.test_objective_processes import open_pool
from tests.search.test_objective_search import describe
from tests.search.test_search_run import search_spec
from tests.support.digits_runs import StopAfter, digits_spec, make_virtual_opener
from tests.support.search_objectives import compute_loss, read_notes
from tests.support.trial_tables import read_trials

pytestmark = pytest.mark.integration


METHODS = "ripieno.orchestrator.search.methods"
SPACE = {"optimizer.lr": {"log": [0.01, 0.3]}, "model.width": {"choice": [4, 16]}}


def change_samplers(patch):
    patch.setattr(f"{METHODS}.samplers._ask_optuna", lambda sampler, space, history: space.sample(Random(len(history))))
    for module in ("ripieno.orchestrator.engine.spaces.search_space", f"{METHODS}.autohas_policy"):
        patch.setattr(f"{module}.exp", lambda x: math.nextafter(math.exp(x), 0))


@pytest.mark.parametrize(
    "method",
    [
        {"tpe": {"startup": 2}},
        "cma_es",
        "pbt",
        {"autohas": {"updates": 4, "steps": 2}},
        {"autohas": {"trainings": 20, "steps": 2}},
    ],
)
def test_a_search_of_a_task_resumes_and_replays(tmp_path, monkeypatch, method):
    spec, stop = search_spec(tmp_path, method, **({} if method == "pbt" else {"space": SPACE})), StopAfter(14)
    stopped = start(spec, open_pool=make_virtual_opener(), stop=stop, observers=[stop])
    rmtree(stopped.folder / "snapshots")
    with monkeypatch.context() as patch:
        change_samplers(patch)
        outcome = resume(stopped.folder, open_pool=make_virtual_opener())
    assert (stopped.outcome, outcome.outcome, replay(outcome.folder).same) == ("interrupted", "done", True)


def test_every_value_belongs_to_its_configuration_after_a_resume(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    section = describe("counted", method={"tpe": {"startup": 3}}, workers=1)
    spec = Spec.model_validate({"search": section, "tracking": {"enabled": False}})
    stop = StopAfter(8)
    stopped = start(spec, open_pool=open_pool, stop=stop, observers=[stop])
    rmtree(stopped.folder / "snapshots")
    with monkeypatch.context() as patch:
        change_samplers(patch)
        assert resume(stopped.folder, open_pool=open_pool).done == 12
    _, trials = read_trials(RunFolder(stopped.folder))
    assert [-trial.score for trial in trials] == [compute_loss(trial.config, 1) for trial in trials]
    calls = [entry["trial"] for entry in read_notes(tmp_path)]
    assert [calls.count(number) for number in range(6)] == [1] * 6
    assert replay(stopped.folder).same


def test_a_training_replays_with_a_quorum_that_now_estimates_otherwise(tmp_path, monkeypatch):
    outcome = start(digits_spec(tmp_path, quorum="dynamic"), open_pool=make_virtual_opener())
    decide = (quorum := type(make_quorum("dynamic"))).decide
    monkeypatch.setattr(quorum, "decide", lambda self, evidence: decide(self, evidence)._replace(wait_for=1))
    assert replay(outcome.folder).same
