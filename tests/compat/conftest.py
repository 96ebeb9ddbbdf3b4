from __future__ import annotations

import sys
import tarfile
from pathlib import Path

import pytest
import structlog

from ripieno.orchestrator.runtime.workers import in_process_task_loading
from tests.compat.resumed_work import Execution, record_executions
from tests.compat.stored_releases import PROGRAMS, RELEASES, Unpack
from tests.support.digits_runs import make_virtual_opener


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty working directory in which commands run on virtual workers."""
    structlog.reset_defaults()  # as in a new process, which logs to standard output until it is configured
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path, str(tmp_path)])
    monkeypatch.delitem(sys.modules, "compat_task", raising=False)
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr(
        "ripieno.orchestrator.runs.lifecycle.start_and_resume.make_ray_pool_opener", lambda *_: make_virtual_opener()
    )
    return tmp_path


@pytest.fixture
def executed(monkeypatch: pytest.MonkeyPatch) -> list[Execution]:
    """The work items that this process executes."""
    found: list[Execution] = []
    recording = record_executions(in_process_task_loading.make_executor, found)
    monkeypatch.setattr(in_process_task_loading, "make_executor", recording)
    return found


@pytest.fixture
def unpack(project: Path) -> Unpack:
    """Unpack the task and some runs of a release into the working directory, and return their state folder."""

    def unpack(release: str, *names: str, state: str = "runs", archive: str = "runs") -> Path:
        def is_wanted(member: tarfile.TarInfo) -> bool:
            top, run, *_ = *member.name.split("/"), ""
            return top in (*PROGRAMS, "compat_layouts.py", "compat_classes.py", "checkpoint") or (
                top == state and (not names or run.partition(".")[0] in names)
            )

        with tarfile.open(RELEASES / release / f"{archive}.tar.xz") as packed:
            packed.extractall(project, filter(is_wanted, packed), filter="data")
        return project / state

    return unpack
