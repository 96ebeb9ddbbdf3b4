"""Failures of optional artifacts are recorded and do not fail the run."""

from __future__ import annotations

import pytest

from ripieno.orchestrator.cli.log_config import log_to_stderr
from ripieno.orchestrator.runs.lifecycle.final_status_reporting import RunEnd

pytestmark = pytest.mark.integration


def test_the_log_has_the_traceback_without_the_runs_local_variables(capsys: pytest.CaptureFixture[str]) -> None:
    def draw(storage: str) -> None:
        raise ValueError("no room")

    log_to_stderr("info")
    ending, uri = RunEnd("done"), "s3://me:{}@bucket".format("secret".upper())
    with ending.tolerate_failure("a picture"):
        draw(uri)
    assert ending.missing == [("not written", "a picture: ValueError: no room")]
    output = capsys.readouterr().err
    assert "in draw" in output
    assert "SECRET" not in output
