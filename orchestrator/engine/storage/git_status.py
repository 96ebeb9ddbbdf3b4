"""The Git commit of a folder, and its tracked and ignored files."""

import os
import subprocess
from collections.abc import Collection
from pathlib import Path
from tempfile import TemporaryDirectory

COMMIT_ENV = "RIPIENO_COMMIT"
"""Environment variable of an engine whose code was uploaded: the submitter's commit."""

DIRTY = "-dirty"
DESCRIBE_S = 10.0


def get_git_commit(folder: Path) -> str:
    """Return the commit hash, with `-dirty` if tracked files are modified, or "" without a git repository."""
    described = _run_git(folder, "describe", "--always", "--dirty", "--abbrev=40", "--exclude=*", timeout_s=DESCRIBE_S)
    return (described or "").strip()


def mark_dirty(commit: str) -> str:
    """Return a result of `get_git_commit` for code that differs from the commit."""
    return commit and commit.removesuffix(DIRTY) + DIRTY


def list_git_files(folder: Path, *options: str) -> set[str]:
    """Return the output of `git ls-files`, or nothing if Git is not installed or this is not a repository."""
    return set((_run_git(folder, "ls-files", "-z", *options) or "").split("\0")) - {"", "./"}


def find_ignored(folder: Path, names: Collection[str]) -> set[str]:
    """Return the files that the ignore rules match, also in a folder that is not a repository yet.

    If there are rules, but Git cannot apply them, all files count as ignored.
    """
    subfolders = {name.rpartition("/")[0] for name in names}
    parents = {parent for name in subfolders for parent in (Path(name), *Path(name).parents)}
    places = (*folder.parents, *(folder / parent for parent in parents))
    ruled = [place for place in places if any(os.access(place / name, os.F_OK) for name in (".git", ".gitignore"))]
    if not names or not ruled:
        return set()
    links = sorted(str(parent) for parent in parents if (folder / parent).is_symlink())  # Git does not look behind them
    asked = {name: next((link for link in links if name.startswith(f"{link}/")), name) for name in names}
    question = ("check-ignore", "--no-index", "--stdin", "-z")
    text = "\0".join(f"./{name}" for name in asked.values())
    if (answer := _run_git(folder, *question, text=text)) is None:
        top = min([folder, *ruled], key=lambda place: len(place.parts))
        answer = _run_without_repository(folder, top, *question, text=text)
    if answer is None:
        return set(names)
    ignored = set(answer.split("\0"))
    return {name for name in names if f"./{asked[name]}" in ignored}


def list_unignored_files(folder: Path) -> set[str] | None:
    """Return the files that a folder's own `.gitignore` files leave, without a repository. None if Git fails."""
    answer = _run_without_repository(folder, folder.resolve(), "ls-files", "-z", "--others", "--exclude-standard")
    return None if answer is None else set(answer.split("\0")) - {""}


def _run_without_repository(folder: Path, top: Path, *arguments: str, text: str = "") -> str | None:
    """Run Git as if `top` were a new repository."""
    with TemporaryDirectory() as empty:
        _run_git(Path(empty), "init", "--bare", "--template=", ".")
        return _run_git(folder, f"--git-dir={empty}", f"--work-tree={top}", *arguments, text=text)


def _run_git(folder: Path, *arguments: str, text: str = "", timeout_s: float | None = None) -> str | None:
    """Return Git's output, or None if it failed. The exit code 1 only says that nothing matched."""
    command = ["git", "-C", str(folder), *arguments]
    try:
        ended = subprocess.run(command, input=os.fsencode(text), capture_output=True, timeout=timeout_s, check=False)
    except OSError, subprocess.SubprocessError:
        return None
    return os.fsdecode(ended.stdout) if ended.returncode in (0, 1) else None
