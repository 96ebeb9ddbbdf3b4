"""A release, unpacked from git into an environment with this one's libraries and none of the current product code."""

import os
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import venv
from pathlib import Path
from typing import NamedTuple

from tests.support.ray_environment import make_ray_home

ROOT = Path(__file__).parents[2]
PIDFD_OPEN = """
import ctypes, os

def pidfd_open(pid, flags=0):
    if (descriptor := ctypes.CDLL(None, use_errno=True).syscall(434, pid, flags)) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor

vars(os).setdefault("pidfd_open", pidfd_open)
"""
"""The first releases need this call, which portable builds of Python lack."""


class Release(NamedTuple):
    source: Path
    python: Path
    environment: dict[str, str]

    def run(self, *words, cwd):
        """Run the release's Python with these arguments."""
        subprocess.run([self.python, *words], cwd=cwd, env=self.environment, check=True)


def make_environment(folder: Path) -> Path:
    """Return the interpreter of a new environment that links to the libraries of this one, without Ripieno."""
    venv.create(folder, symlinks=True)
    (packages,) = folder.glob("lib/python*/site-packages")
    for library in Path(sysconfig.get_path("purelib")).iterdir():
        if "ripieno" not in library.name:
            (packages / library.name).symlink_to(library)
    (packages / "pidfd_open.py").write_text(PIDFD_OPEN)
    (packages / "pidfd_open.pth").write_text("import pidfd_open\n")
    # Journals may record sys.path, so the standard library needs a neutral path too.
    standard = Path(sysconfig.get_path("stdlib"))
    copy = folder.parent / "python" / standard.relative_to(sys.base_prefix)
    shutil.copytree(standard, copy, ignore=shutil.ignore_patterns("site-packages", "test", "config-*"))
    return folder / "bin/python"


def install_release(commit: str, folder: Path) -> Release:
    source = folder / "release"
    source.mkdir()
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, check=True, stdout=subprocess.PIPE)
    subprocess.run(["tar", "-x", "-C", source], input=archive.stdout, check=True)
    folders = [source, source / "orchestrator/public"]  # f0f68e89 has the package `ripieno` in the second
    environment = {
        "PATH": os.defpath,
        **make_ray_home(folder),
        "USER": "user",
        "OMP_NUM_THREADS": "1",
        "PYTHONHASHSEED": "0",
        "PYTHONHOME": str(folder / "python"),
        "PYTHONPATH": os.pathsep.join(str(path) for path in folders if path.exists()),
    }
    return Release(source, make_environment(folder / "venv"), environment)


def remove_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    return member.replace(uid=0, gid=0, uname="", gname="", deep=False)
