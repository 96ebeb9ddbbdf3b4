"""A Ray job must not store runs in its temporary working directory."""

from __future__ import annotations

from pathlib import Path

import pytest

from ripieno.orchestrator.runs.preflight.check_environment import check_job_state, move_job_state
from ripieno.orchestrator.spec.top_level_schema import Spec
from tests.support.message_assertions import Mentions

COPY = "ray/session_1/runtime_resources/working_dir_files/_ray_pkg_4e7d"


@pytest.mark.parametrize("state", ["./runs", "deep/runs", "../_ray_pkg_4e7d/runs"])
def test_a_state_folder_in_the_jobs_working_directory_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    (tmp_path / COPY).mkdir(parents=True)
    monkeypatch.chdir(tmp_path / COPY)
    (violation,) = check_job_state(Spec(task="a:B", state=state))
    assert violation.paths == (("state",),)
    assert violation.message == Mentions(f"state: {state} … Ray")
    assert "--set state=/shared/runs" in violation.message


def test_other_state_folders_are_accepted_inside_and_outside_a_job(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert not list(check_job_state(Spec(task="a:B")))
    (tmp_path / COPY).mkdir(parents=True)
    monkeypatch.chdir(tmp_path / COPY)
    assert not list(check_job_state(Spec(task="a:B", state=str(tmp_path / "runs"))))


@pytest.mark.parametrize(("storage", "moves"), [("s3://bucket/runs", True), ("/shared", True), ("relative", False)])
def test_a_run_with_lasting_storage_gets_a_state_folder_outside_the_job(storage: str, moves: bool) -> None:
    spec = Spec(task="a:B", storage=storage, state="/ray/session/runtime_resources/working_dir_files/pkg/runs")
    assert any(check_job_state(move_job_state(spec))) != moves
