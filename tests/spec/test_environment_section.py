"""Validation of the `environment` section."""

import pytest

from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.spec import SpecInvalid


@pytest.mark.parametrize(
    ("environment", "key"),
    [
        ({"variables": {"A B": "x"}}, "variables"),
        ({"variables": {"A": "x\0"}}, "variables"),
        ({"variables": {"RAY_ADDRESS": "x"}}, "variables"),
        ({"variables": {"A": "x"}, "secrets": ["A"]}, "variables"),
        ({"secrets": ["RIPIENO_DATABASE"]}, "secrets"),
        ({"secrets": ["TOKEN=hunter2"]}, "secrets"),
        ({"packages": ["-e ."]}, "packages"),
        ({"packages": ["a\nb"]}, "packages"),
        ({"image": "--privileged x"}, "image"),
        ({"image": "a:1", "packages": ["b"]}, "image"),
    ],
)
def test_an_invalid_environment_is_the_only_problem_reported(environment, key):
    with pytest.raises(SpecInvalid) as invalid:
        check({"task": "needs_the_environment:T", "train": {"workers": 1}, "environment": environment})
    assert [problem.keys[:2] for problem in invalid.value.problems] == [("environment", key)]
    assert "hunter2" not in str(invalid.value)
