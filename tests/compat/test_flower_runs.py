"""A release's runs of a Flower app or project are read without Flower, and resume with it."""

from importlib.util import find_spec

import pytest
import torch
from safetensors.torch import load_file

from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume
from tests.compat.stored_releases import EIGHTH, FIFTH, SEVENTH, SIXTH, read_json
from tests.support.digits_runs import open_inline_pool


@pytest.mark.parametrize(("name", "status"), [("app", "done"), ("app-stopped", "interrupted")])
@pytest.mark.parametrize("release", [FIFTH, SIXTH, SEVENTH, EIGHTH])
def test_a_stored_run_shows_its_status(unpack, release, name, status):
    unpack(release, name, state="flower")
    assert read_json("show", name, "--state", "flower")[0]["status"] == status


@pytest.mark.soak
@pytest.mark.skipif(find_spec("flwr") is None, reason="needs Flower")
@pytest.mark.parametrize("release", [FIFTH, SIXTH, SEVENTH, EIGHTH])
def test_a_stopped_run_resumes_with_its_clients_state_and_random_numbers(unpack, release, monkeypatch):
    monkeypatch.setenv("FLWR_TELEMETRY_ENABLED", "0")
    state = unpack(release, state="flower")
    whole = state / "app"
    resumed = state / "app-stopped"
    outcome = read_json("resume", resumed.name, "--state", "flower")[-1]
    assert outcome["outcome"] == "done"
    assert outcome["metrics"]["clients_visits"] == 6
    torch.testing.assert_close(load_file(resumed / "model.safetensors"), load_file(whole / "model.safetensors"))


@pytest.mark.parametrize(("name", "status"), [("project", "done"), ("project-stopped", "interrupted")])
@pytest.mark.parametrize("release", [SIXTH, SEVENTH, EIGHTH])
def test_a_stored_project_shows_its_status(unpack, release, name, status):
    state = unpack(release, state="flower-project") / "runs"
    assert read_json("show", name, "--state", str(state))[0]["status"] == status


@pytest.mark.soak
@pytest.mark.skipif(find_spec("flwr") is None, reason="needs Flower")
@pytest.mark.parametrize("release", [SIXTH, SEVENTH, EIGHTH])
def test_a_stopped_project_ends_with_the_weights_of_an_uninterrupted_one(unpack, release, monkeypatch):
    monkeypatch.setenv("FLWR_TELEMETRY_ENABLED", "0")
    folder = unpack(release, state="flower-project")
    monkeypatch.chdir(folder)
    outcome = resume(folder / "runs/project-stopped", open_pool=open_inline_pool)
    assert (outcome.outcome, outcome.done) == ("done", 6), outcome.reason
    torch.testing.assert_close(load_file(outcome.model_file), load_file(folder / "runs/project/model.safetensors"))
