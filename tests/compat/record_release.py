"""Record what a release promised: `python -m tests.compat.record_release COMMIT` writes `releases/COMMIT/`.

The release is unpacked from git into a temporary folder and run there, with this environment's libraries and none of
the current product code. Record each release once, while this folder's scripts still fit its internal modules. If a
test fails on a recording, fix the code, not the recording.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import time
import tomllib
import venv
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil

from tests.compat.stored_releases import PROGRAMS, describe_cpu

HERE = Path(__file__).parent
LEFT_OUT = ("*.png", "*.svg", "lock", "access.json", "*.pem", "*.key", "__pycache__")
"""Plots, which nothing reads and which would be most of the bytes; and what belongs to a process that has ended."""


def make_environment(folder: Path) -> Path:
    """Return the interpreter of a new environment that links to the libraries of this one, without Ripieno."""
    venv.create(folder, symlinks=True)
    (packages,) = folder.glob("lib/python*/site-packages")
    for library in Path(sysconfig.get_path("purelib")).iterdir():
        if "ripieno" not in library.name:
            (packages / library.name).symlink_to(library)
    # Journals may record sys.path, so the standard library needs a neutral path too.
    standard = Path(sysconfig.get_path("stdlib"))
    copy = folder.parent / "python" / standard.relative_to(sys.base_prefix)
    shutil.copytree(standard, copy, ignore=shutil.ignore_patterns("site-packages", "test", "config-*"))
    return folder / "bin/python"


def strip(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    if any(Path(member.name).match(pattern) for pattern in LEFT_OUT):
        return None
    return member.replace(uid=0, gid=0, uname="", gname="", deep=False)


def record(commit: str, folder: Path) -> None:
    release, target = folder / "release", HERE / "releases" / commit
    release.mkdir()
    target.mkdir(parents=True, exist_ok=True)
    (target / "cpu.txt").write_text(describe_cpu())
    archive = subprocess.run(["git", "archive", commit], cwd=HERE.parents[1], check=True, stdout=subprocess.PIPE)
    subprocess.run(["tar", "-x", "-C", release], input=archive.stdout, check=True)
    (target / "version.txt").write_text(tomllib.loads((release / "pyproject.toml").read_text())["project"]["version"])
    python = make_environment(folder / "venv")
    environment = {
        "PATH": os.defpath,
        "HOME": str(folder),
        "USER": "user",
        "OMP_NUM_THREADS": "1",
        "PYTHONHASHSEED": "0",
        "PYTHONHOME": str(folder / "python"),
        "PYTHONPATH": str(release),
    }
    for program, *arguments in (["public_surface", release, target / "surface.json"], ["make_release_runs"]):
        project = folder / ("project" if program == "make_release_runs" else program)
        project.mkdir()
        for name in (f"{program}.py", *PROGRAMS):
            shutil.copy(HERE / name, project)
        subprocess.run([python, f"{program}.py", *arguments], cwd=project, env=environment, check=True)
    for _ in range(60):  # Ray ends a moment after the controller, and imports from this folder while it does
        if not any(str(python) in (each.info["cmdline"] or ()) for each in psutil.process_iter(["cmdline"])):
            break
        time.sleep(1)
    with tarfile.open(target / "runs.tar.xz", "w:xz") as packed:
        for name in (*PROGRAMS, "runs", "queue"):
            if (project / name).exists():
                packed.add(project / name, name, filter=strip)


if __name__ == "__main__":
    with TemporaryDirectory(prefix="release-", dir="/tmp") as temporary:
        record(sys.argv[1], Path(temporary))
