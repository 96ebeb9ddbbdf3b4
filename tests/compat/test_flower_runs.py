"""A release's runs of a Flower app are read without Flower, and replay and resume with it."""

from importlib.util import find_spec

import pytest
import torch
from safetensors.torch import load_file

from tests.compat.stored_releases import FIFTH, read_json
from tests.compat.test_runs_replay_and_resume import check_replay, has_exact_hashes


@pytest.mark.parametrize(("name", "status"), [("app", "done"), ("app-stopped", "interrupted")])
def test_a_stored_run_shows_and_makes_the_same_decisions(unpack, name, status):
    folder = unpack(FIFTH, name, state="flower") / name
    assert read_json("show", name, "--state", "flower")[0]["status"] == status
    assert has_exact_hashes(folder)


@pytest.mark.soak
@pytest.mark.skipif(find_spec("flwr") is None, reason="needs Flower")
def test_a_stopped_run_resumes_with_its_clients_state_and_random_numbers(unpack, monkeypatch):
    monkeypatch.setenv("FLWR_TELEMETRY_ENABLED", "0")
    state = unpack(FIFTH, state="flower")
    whole = state / "app"
    resumed = state / "app-stopped"
    outcome = read_json("resume", resumed.name, "--state", "flower")[-1]
    assert outcome["outcome"] == "done"
    assert outcome["metrics"]["clients_visits"] == 6
    torch.testing.assert_close(load_file(resumed / "model.safetensors"), load_file(whole / "model.safetensors"))
    check_replay(FIFTH, whole)
    check_replay(FIFTH, resumed)
