"""Virtual environments for the baseline systems, created under benchmarks/.envs on first use."""

from __future__ import annotations

import subprocess
import sys
from importlib.metadata import Distribution, version
from pathlib import Path

FOLDER = Path(__file__).parent / ".envs"


def ensure_environment(peer: str, *requirements: str) -> Path:
    """Return the environment's bin folder. Cost: minutes and up to 2 GB on first use.

    Raises:
        SystemExit: Its PyTorch build differs from Ripieno's, which would distort memory and start-up time.
    """
    folder = FOLDER / peer
    if not (folder / ".complete").exists():
        subprocess.run([sys.executable, "-m", "venv", str(folder)], check=True)
        subprocess.run([str(folder / "bin" / "python"), "-m", "pip", "install", "--quiet", *requirements], check=True)
        (folder / ".complete").touch()
    for metadata in folder.glob("lib/*/site-packages/torch-*.dist-info"):
        if (theirs := Distribution.at(metadata).version) != (ours := version("torch")):
            raise SystemExit(
                f"{peer} has torch {theirs}, but Ripieno has {ours}. Install torch=={ours} in {folder}, from the same "
                "index, so that the comparison is fair."
            )
    return folder / "bin"


def ensure_packages(peer: str, *requirements: str) -> Path:
    """Return a folder for `sys.path` with only these packages, for a peer that runs on Ripieno's own libraries."""
    folder = FOLDER / peer
    if not (folder / ".complete").exists():
        install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target", str(folder)]
        subprocess.run([*install, *requirements], check=True)
        (folder / ".complete").touch()
    return folder
