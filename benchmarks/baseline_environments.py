"""Virtual environments for the baseline systems, created under benchmarks/.envs on first use."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

FOLDER = Path(__file__).parent / ".envs"


def ensure_environment(peer: str, *requirements: str) -> Path:
    """Return the environment's bin folder. Cost: minutes and up to 2 GB on first use."""
    folder = FOLDER / peer
    if not (folder / ".complete").exists():
        subprocess.run([sys.executable, "-m", "venv", str(folder)], check=True)
        subprocess.run([str(folder / "bin" / "python"), "-m", "pip", "install", "--quiet", *requirements], check=True)
        (folder / ".complete").touch()
    return folder / "bin"
