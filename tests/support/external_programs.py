"""External programs that validate our files, from Debian or conda-forge."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest


def run(program: str, *words: str | Path, given: str = "", **environment: str) -> subprocess.CompletedProcess[str]:
    """What it says of the given text; where it is not installed, the test is skipped."""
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
