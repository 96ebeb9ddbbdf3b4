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

from benchmarks.goodput import audited_script, saving_script
from benchmarks.harness import Report

STEPS = 150


def measure_saves(*, quick: bool) -> Report:
    steps = STEPS // 2 if quick else STEPS
    settings = {"quick": quick, "steps": steps, "state_bytes": saving_script.STATE_BYTES}
    return Report("goodput", settings, [_measure_script(wrapper, steps) for wrapper in ("BackupWorkers", "DDP")])


def measure_audits(*, quick: bool) -> Report:
    size_bytes = 10**9 if quick else 10**10
    rows = [_measure_audit(layout, size_bytes) for layout in audited_script.LAYOUTS]
    return Report("goodput", {"quick": quick, "data_bytes": size_bytes}, rows)


def _measure_audit(layout: str, size_bytes: int) -> dict[str, Any]:
    options = "--cpus", "1", "--set", "tracking.enabled=false", "--set", "command.autosave_s=0.000001"
    program = "python", audited_script.__file__, layout, str(size_bytes)
    with TemporaryDirectory(prefix="goodput-") as folder:
        command = [sys.executable, "-m", "ripieno", "run", *options, "--", *program]
        subprocess.run(command, cwd=folder, stdout=sys.stderr, check=True)
        saves, spent_s = json.loads(Path(folder, "notes.json").read_text())
    longest_s = max(after - before for before, after in pairwise(spent_s))
    return {"data set": layout, "saves": saves, "before the first step, s": spent_s[0], "an audit, s": longest_s}


def _measure_script(wrapper: str, steps: int) -> dict[str, Any]:
    options = "--nproc-per-node", "2", "--cpus", "1", "--set", "tracking.enabled=false"
    program = "python", saving_script.__file__, wrapper, str(steps)
    with TemporaryDirectory(prefix="goodput-") as folder:
        command = [sys.executable, "-m", "ripieno", "run", *options, "--", *program]
        subprocess.run(command, cwd=folder, stdout=sys.stderr, check=True)
        ranks = [json.loads(Path(folder, f"notes-{rank}.json").read_text()) for rank in range(2)]
        audit_s = max(float(Path(folder, f"audit-{rank}").read_text()) for rank in range(2))
    pauses_s = [after[0] - before[1] for before, after in pairwise(ranks[0]) if after[2] > before[2]]
    first_save_s = next(began_s for began_s, _, saves, _ in ranks[0] if saves)
    last_save_s = next(began_s for began_s, _, saves, _ in ranks[0] if saves == len(pauses_s))
    growth = max(notes[-1][3] - max(peak for _, _, saves, peak in notes if not saves) for notes in ranks)
    return {
        "script": wrapper,
        "saves": len(pauses_s),
        "a save, s": median(pauses_s),
        "saving, %": 100 * sum(pauses_s) / (ranks[0][-1][1] - ranks[0][0][0]),
        "auditing, %": 100 * audit_s / (ranks[0][-1][1] - ranks[0][0][0]),
        "between saves, s": (last_save_s - first_save_s) / max(1, len(pauses_s) - 1),
        "more memory / state": growth / saving_script.STATE_BYTES,
    }
