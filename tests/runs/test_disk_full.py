"""A full disk ends a run with a clear error, and the run continues once there is space."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from typer.testing import CliRunner

from ripieno.orchestrator.cli import app
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.storage.code_copies import copy_folders
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.runtime.user_code.import_path import list_code_folders, list_user_folders
from tests.support.digits_runs import digits_spec, make_virtual_opener
from tests.support.soak_marks import soak_only

pytestmark = pytest.mark.integration


RUN = "full"


class Disk:
    """A file system of its own, in memory, as large as one wants."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def mount(self, kilobytes: int, *options: str) -> None:
        size = ",".join([f"size={kilobytes}k", *options])
        subprocess.run(["mount", "-t", "tmpfs", "-o", size, "ripieno-test", str(self.folder)], check=True)

    def grow(self, kilobytes: int) -> None:
        self.mount(kilobytes, "remount")


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Disk]:
    if os.geteuid() != 0:
        pytest.skip("only root may mount a small disk")
    disk = Disk(tmp_path / "disk")
    disk.folder.mkdir()
    try:
        disk.mount(4)
    except subprocess.CalledProcessError:
        pytest.skip("this container may not mount")
    yield disk
    subprocess.run(["umount", "--lazy", str(disk.folder)], check=True)


def ripieno(*arguments: str) -> tuple[int, str]:
    result = CliRunner().invoke(app, list(arguments), prog_name="ripieno")
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result.exit_code, result.stderr


@pytest.fixture
def command(disk: Disk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Starts the run on that disk."""
    monkeypatch.setattr(
        "ripieno.orchestrator.runs.lifecycle.start_and_resume.make_ray_pool_opener", lambda *_: make_virtual_opener()
    )
    spec = tmp_path / "spec.json"
    of_run = digits_spec(disk.folder / "runs", epochs=4).model_dump(mode="json", exclude_unset=True)
    spec.write_text(json.dumps(of_run))
    return ["run", str(spec), "--name", RUN]


@pytest.mark.parametrize("kilobytes", [8, *soak_only(4)])
def test_a_run_that_cannot_start_on_a_full_disk_leaves_nothing_and_can_be_restarted(
    disk: Disk, command: list[str], kilobytes: int
) -> None:
    disk.grow(kilobytes)
    code, output = ripieno(*command)
    assert code == 1
    assert str(disk.folder) in output
    assert "ripieno resume" not in output
    disk.grow(100_000)
    assert not (disk.folder / "runs" / RUN).exists()
    code, output = ripieno(*command)
    assert code == 0, output


def measure_code_kilobytes() -> int:
    """Return the pages that a run's copy of its code takes, with its manifest and the script's name."""
    archives = copy_folders(list_code_folders([str(Path.cwd()), *list_user_folders()])).archives
    return 4 * (2 + sum(len(archive) // 4096 + 1 for archive in archives.values()))


@pytest.mark.parametrize("kilobytes", [96, *soak_only(64, 150)])
def test_a_full_disk_is_reported_and_the_run_resumes_once_there_is_space(
    disk: Disk, command: list[str], kilobytes: int
) -> None:
    state = disk.folder / "runs"
    disk.grow(kilobytes + measure_code_kilobytes())
    code, output = ripieno(*command)
    assert code == 1
    assert str(state / RUN) in output
    assert "MB free" in output
    assert f"`ripieno resume {RUN}`" in output
    before = list(JournalReader(state / RUN / "journal").records())

    disk.grow(100_000)
    code, output = ripieno("resume", RUN, "--state", str(state))
    assert code == 0, output
    assert list(JournalReader(state / RUN / "journal").records())[: len(before)] == before
    assert replay(state / RUN).same
