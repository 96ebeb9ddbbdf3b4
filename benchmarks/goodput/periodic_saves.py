"""The time and the host memory that a script's automatic checkpoints take, with default settings."""

from __future__ import annotations

import json
import subprocess
import sys
from itertools import pairwise
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.goodput import saving_script
from benchmarks.harness import Report

STEPS = 150


def measure_saves(*, quick: bool) -> Report:
    steps = STEPS // 2 if quick else STEPS
    settings = {"quick": quick, "steps": steps, "state_bytes": saving_script.STATE_BYTES}
    return Report("goodput", settings, [_measure_script(wrapper, steps) for wrapper in ("BackupWorkers", "DDP")])


def _measure_script(wrapper: str, steps: int) -> dict[str, Any]:
    options = "--nproc-per-node", "2", "--cpus", "1", "--set", "tracking.enabled=false"
    program = "python", saving_script.__file__, wrapper, str(steps)
    with TemporaryDirectory(prefix="goodput-") as folder:
        command = [sys.executable, "-m", "ripieno", "run", *options, "--", *program]
        subprocess.run(command, cwd=folder, stdout=sys.stderr, check=True)
        ranks = [json.loads(Path(folder, f"notes-{rank}.json").read_text()) for rank in range(2)]
    pauses_s = [after[0] - before[1] for before, after in pairwise(ranks[0]) if after[2] > before[2]]
    first_save_s = next(began_s for began_s, _, saves, _ in ranks[0] if saves)
    last_save_s = next(began_s for began_s, _, saves, _ in ranks[0] if saves == len(pauses_s))
    growth = max(notes[-1][3] - max(peak for _, _, saves, peak in notes if not saves) for notes in ranks)
    return {
        "script": wrapper,
        "saves": len(pauses_s),
        "a save, s": median(pauses_s),
        "saving, %": 100 * sum(pauses_s) / (ranks[0][-1][1] - ranks[0][0][0]),
        "between saves, s": (last_save_s - first_save_s) / max(1, len(pauses_s) - 1),
        "more memory / state": growth / saving_script.STATE_BYTES,
    }
