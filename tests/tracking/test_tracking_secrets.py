"""Credentials for MLflow and storage are never logged."""

from __future__ import annotations

from pathlib import Path

import pytest
from structlog.testing import capture_logs

from ripieno.orchestrator.records.stored_run_reader import read_run
from ripieno.orchestrator.records.stored_specs import read_stored
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from ripieno.orchestrator.runs.lifecycle import final_status_reporting
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.lifecycle.run_plan_preview import plan_run
from tests.support.digits_runs import digits_spec, open_inline_pool

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("forked_writers")]


def test_a_password_is_stored_once_and_apart_from_the_spec(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(final_status_reporting, "TRACKER_TIMEOUT_S", 15.0)
    spec = digits_spec(tmp_path, epochs=0.1)
    tracking = spec.tracking.model_copy(update={"enabled": True, "uri": "http://me:made-up@127.0.0.1:1"})
    spec = spec.model_copy(update={"tracking": tracking})
    assert plan_run(spec, None).tracking_uri == "http://127.0.0.1:1"
    with capture_logs() as logs:
        outcome = start(spec, open_pool=open_inline_pool)
    assert outcome.tracking_uri == "http://127.0.0.1:1"
    assert load_outcome(outcome.folder) == outcome
    assert "http://127.0.0.1:1" in str(logs)
    assert "made-up" not in str(logs)
    assert "attempt_failed" in (outcome.folder / "tracking.log").read_text()
    telling = {file for file in outcome.folder.rglob("*") if file.is_file() and b"made-up" in file.read_bytes()}
    assert telling == {outcome.folder / "withheld.json"}
    assert (
        read_run(outcome.folder).spec.tracking.uri
        == read_stored(outcome.folder / "spec.json").tracking.uri
        == tracking.uri
    )
