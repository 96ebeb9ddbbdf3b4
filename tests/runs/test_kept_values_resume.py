"""A killed run whose worker kept values on its GPU resumes with the weights of a whole run."""

import pytest

from tests.runs.test_runs_on_device import STEPS, Project

pytestmark = [pytest.mark.integration, pytest.mark.soak]

FEDERATE = {"workers": 1, "clients": 4, "rounds": 6, "local": STEPS, "proxy": {"samples": 24}}
SEARCH = {**STEPS, "workers": 1, "epochs": 5, "method": "grid", "space": {"optimizer.lr": {"choice": [0.1, 0.01]}}}


@pytest.mark.parametrize(
    "section",
    [
        {"federate": FEDERATE},
        {"federate": {**FEDERATE, "aggregation": "fedavg"}},
        {"search": {**SEARCH, "confirm": None}},
    ],
    ids=["default rule", "fedavg", "search"],
)
def test_a_resume_gives_the_weights_of_a_whole_run(section, tmp_path):
    project = Project(tmp_path, section)
    project.ripieno("run", "spec.yaml", "--name", "whole")
    project.run_and_kill("killed")
    project.ripieno("resume", "killed")
    assert project.get_hash("killed") == project.get_hash("whole")
    assert project.replay("killed")["weights_sha256"] == project.get_hash("whole")
