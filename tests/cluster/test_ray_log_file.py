"""The notices of Ray's core go to a file, and its errors also to the terminal."""

from __future__ import annotations

import logging
import os
import subprocess
import sys
from pathlib import Path

import pytest

from ripieno.cluster.launchers.ray_log_file import log_ray_to_file

CORE = logging.getLogger("ray._private.worker")


def test_only_errors_reach_the_terminal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with log_ray_to_file():
        CORE.warning("a notice")
        CORE.error("an error")
    CORE.warning("of the user's own connection")
    assert capsys.readouterr().err.splitlines()[0] == "an error"
    lines = (tmp_path / "ripieno" / "ray.log").read_text().splitlines()
    assert [line.rpartition(": ")[2] for line in lines] == ["a notice", "an error"]


@pytest.mark.parametrize("blocked", ["ripieno", "ripieno/ray.log/file"])
def test_a_file_that_cannot_be_written_disturbs_nothing(
    blocked: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    (tmp_path / blocked).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / blocked).touch()
    with log_ray_to_file():
        CORE.warning("a notice")
        CORE.error("an error")
    assert capsys.readouterr().err == "an error\n"


@pytest.mark.slow
def test_a_users_first_start_of_ray_prints_nothing(tmp_path: Path) -> None:
    source = "from ripieno.cluster.launchers import connect_to_ray\nwith connect_to_ray(None, cpus=1): pass"
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAY_AUTH")}
    environment |= {"HOME": str(tmp_path), "XDG_STATE_HOME": str(tmp_path)}
    ended = subprocess.run([sys.executable, "-c", source], env=environment, capture_output=True, text=True, check=True)
    assert "token" not in (ended.stdout + ended.stderr).lower()
    assert "ray._private.worker" in (tmp_path / "ripieno" / "ray.log").read_text()
