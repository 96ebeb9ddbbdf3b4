"""The git commit of a folder."""

import subprocess
from pathlib import Path

from ripieno.orchestrator.tracking import get_git_commit


def git(folder: Path, *arguments: str) -> None:
    identity = ["-c", "user.name=a", "-c", "user.email=a@b"]
    subprocess.run(["git", *identity, *arguments], cwd=folder, check=True, capture_output=True)


def test_the_commit_and_its_dirty_state_are_reported(tmp_path: Path) -> None:
    git(tmp_path, "init")
    (tmp_path / "a").write_text("1")
    git(tmp_path, "add", "a")
    git(tmp_path, "commit", "-m", "one")
    clean = get_git_commit(tmp_path)
    assert len(clean) == 40
    (tmp_path / "a").write_text("2")
    assert get_git_commit(tmp_path) == clean + "-dirty"


def test_outside_git_there_is_no_commit(tmp_path: Path) -> None:
    assert get_git_commit(tmp_path) == ""
    assert get_git_commit(tmp_path / "missing") == ""
