"""A bundle replays on its own and contains no passwords."""

from __future__ import annotations

import gzip
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from shutil import rmtree

import pytest

from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.replay.run_archive import NotABundle, open_bundle, write_bundle
from ripieno.orchestrator.runs.replay.weight_verification import replay_all
from tests.support.digits_runs import digits_spec, open_inline_pool

pytestmark = pytest.mark.integration


MODULES = ("mine", "mine.net", "mine.task")
TASK = """
from pathlib import Path
from tests.support.digits_task import Digits
from .net import LIMIT

class Mine(Digits):
    asked = 0

    def data(self, split):
        assert Path("data.csv").read_text()
        return super().data(split)

    def loss(self, model, batch):
        self.asked += 1
        if self.asked > LIMIT:
            raise ConnectionError("postgresql://ann:hunter2@db/data does not answer")
        return super().loss(model, batch)
"""


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A project whose task fails after forty losses."""
    (folder := tmp_path / "project").mkdir()
    (package := folder / "mine").mkdir()
    (package / "__init__.py").write_text("")
    (package / "net.py").write_text("LIMIT = 40")
    (package / "task.py").write_text(TASK)
    (folder / "data.csv").write_text("1,2")
    (folder / "unrelated.py").write_text("")
    monkeypatch.syspath_prepend(str(folder))
    monkeypatch.chdir(folder)
    yield folder
    forget_modules()


def forget_modules() -> None:
    for name in MODULES:
        sys.modules.pop(name, None)


def ran(project: Path, **train: object) -> Path:
    """Run in the project, allowing failure, and return the run's folder."""
    spec = digits_spec(project / "runs", workers=2, **train)
    tracking = spec.tracking.model_copy(update={"uri": "postgresql://ann:hunter2@db/mlflow"})
    spec = spec.model_copy(update={"task": "mine.task:Mine", "tracking": tracking})
    with suppress(RunFailed):
        start(spec, open_pool=open_inline_pool, name="r")
    return project / "runs" / "r"


def moved(run: Path, project: Path, other_folder: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Bundle the run, delete the originals and return the unpacked run."""
    write_bundle(run, other_folder.with_suffix(".tar.gz"))
    other_folder.mkdir()
    monkeypatch.chdir(other_folder)
    monkeypatch.setattr(sys, "path", [folder for folder in sys.path if folder != str(project)])
    forget_modules()
    rmtree(project)
    return open_bundle(other_folder.with_suffix(".tar.gz"), other_folder)


def test_a_failed_run_fails_the_same_way_from_its_bundle(
    project: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = moved(ran(project), project, tmp_path / "elsewhere", monkeypatch)
    outcome = load_outcome(folder)
    assert outcome is not None
    assert "postgresql://db/data does not answer" in outcome.reason
    replayed = replay_all(folder)
    assert replayed.same
    assert replayed.decisions > 5


def test_without_its_data_a_bundle_replays_the_decisions_and_reports_what_is_missing(
    project: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = moved(ran(project, epochs=0.5), project, tmp_path / "elsewhere", monkeypatch)
    assert "data.csv" in replay_all(folder).unmade
    (tmp_path / "elsewhere" / "code" / "data.csv").write_text("1,2")
    assert replay_all(folder).weights_sha256 == replay_all(folder).journalled_sha256 != ""


def test_a_bundle_has_the_tasks_modules_and_neither_data_nor_passwords(project: Path, tmp_path: Path) -> None:
    names = write_bundle(ran(project), tmp_path / "r.tar.gz")
    assert [name for name in names if name.startswith("code")] == [
        "code/mine/__init__.py",
        "code/mine/net.py",
        "code/mine/task.py",
    ]
    open_bundle(tmp_path / "r.tar.gz", tmp_path / "open")
    for file in (file for file in (tmp_path / "open").rglob("*") if file.is_file()):
        data = file.read_bytes()
        assert b"hunter2" not in (gzip.decompress(data) if file.suffix == ".gz" else data), file


def test_an_invalid_bundle_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "x.tar.gz").write_text("text")
    for name in ("x.tar.gz", "y.tar.gz"):
        with pytest.raises(NotABundle, match="ripieno bundle RUN"):
            open_bundle(tmp_path / name, tmp_path / "open")
