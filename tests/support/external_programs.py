"""External programs that validate our files, from Debian or conda-forge."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest


def run(program: str, *words: str | Path, given: str = "", **environment: str) -> subprocess.CompletedProcess[str]:
    """Run a program on the given input and return its output. Skips the test if it is not installed."""
    if (found := shutil.which(program)) is None:
        pytest.skip(f"needs {program}")
    return subprocess.run(
        [found, *words],
        input=given,
        env={"PATH": os.environ["PATH"], **environment},
        capture_output=True,
        text=True,
        check=False,
    )
