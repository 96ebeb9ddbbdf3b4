"""Peak memory of each verb in copies of the model, at a usual count and at ten times that."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.harness import Report
from benchmarks.peak_memory.engine import measure_distilbert, measure_engine
from tests.support.standin import make_environment

PARTS = {"engine": measure_engine, "distilbert": measure_distilbert}


def measure(*, quick: bool, part: str = "") -> Report:
    """The workers' side runs in a process of its own, which has a stand-in GPU."""
    if part:
        if part not in PARTS:
            raise SystemExit(f"--part is {part!r}, but must be one of {', '.join(PARTS)}")
        return PARTS[part]()
    with TemporaryDirectory() as folder:
        environment = {**os.environ, **make_environment(), "HF_HUB_OFFLINE": "1"}
        command = [sys.executable, "-m", "benchmarks.peak_memory.workers"]
        subprocess.run(command, cwd=folder, env=environment, stdout=subprocess.DEVNULL, check=True)
        settings, rows = json.loads(Path(folder, "workers.json").read_bytes())
    return Report("peak_memory", {"quick": quick, **settings}, rows)
