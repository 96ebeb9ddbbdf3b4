"""The instructions of deploy/Dockerfile, and its build context."""

from __future__ import annotations

import shutil
from pathlib import Path

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "deploy"


def read_instructions(keyword: str) -> list[str]:
    """Return the arguments of each instruction of one kind, such as RUN."""
    lines = (DEPLOY / "Dockerfile").read_text().replace("\\\n", "").splitlines()
    return [line.removeprefix(keyword).strip() for line in lines if line.startswith(f"{keyword} ")]


def read_variables() -> dict[str, str]:
    """Return the variables that ENV sets."""
    return dict(word.split("=", 1) for line in read_instructions("ENV") for word in line.split())


def copy_context(folder: Path) -> Path:
    """Copy the files that Dockerfile.dockerignore lets through: its exceptions from `*`."""
    lines = (DEPLOY / "Dockerfile.dockerignore").read_text().splitlines()
    ignore = shutil.ignore_patterns(*(line.removeprefix("**/") for line in lines if line.startswith("**/")))
    for name in (line.removeprefix("!") for line in lines if line.startswith("!")):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, folder / name, symlinks=True, ignore=ignore)
        else:
            shutil.copy(ROOT / name, folder / name)
    return folder
