"""With a fork server, the dry run builds the model in a child process and gives the same verdicts."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.spec.validation_errors import SpecInvalid
from ripieno.trainers import hash_sources
from tests.support.fork_server import get_fork_server

pytestmark = pytest.mark.integration


TASK = """
import os
from tests.support.digits_task import Digits

class Lazy(Digits):
    def model(self):
        import dry_run_helper
        return super().model()

class Exiting(Digits):
    def model(self):
        os.kill(os.getpid(), 9)
"""


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "dry_run_task.py").write_text(TASK)
    (tmp_path / "dry_run_helper.py").touch()
    monkeypatch.syspath_prepend(tmp_path)


def test_the_task_is_not_imported_here_and_its_lazy_imports_are_still_hashed(tmp_path: Path) -> None:
    check(
        {"task": "dry_run_task:Lazy", "train": {"workers": 1}, "state": str(tmp_path)},
        prestart=lambda spec: get_fork_server(),
    )
    assert [name for name, _ in hash_sources("dry_run_task:Lazy")] == ["dry_run_helper.py", "dry_run_task.py"]
    assert "dry_run_task" not in sys.modules


def test_violations_equal_those_of_an_in_process_dry_run(tmp_path: Path) -> None:
    spec = {
        "task": "tests.support.digits_task:Digits",
        "train": {"workers": 1, "model": {"depht": 2}},
        "state": str(tmp_path),
    }
    with pytest.raises(SpecInvalid) as in_process:
        check(spec)
    with pytest.raises(SpecInvalid) as raised:
        check(spec, prestart=lambda spec: get_fork_server())
    assert raised.value.problems == in_process.value.problems


def test_a_crash_in_the_dry_run_is_reported_as_a_task_error(tmp_path: Path) -> None:
    with pytest.raises(SpecInvalid, match="status -9") as invalid:
        check(
            {"task": "dry_run_task:Exiting", "train": {"workers": 1}, "state": str(tmp_path)},
            prestart=lambda spec: get_fork_server(),
        )
    assert [problem.keys for problem in invalid.value.problems] == [("task",)]
