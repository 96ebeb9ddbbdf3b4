"""The time of `ripieno show` and `ripieno resume` for a large search that was killed. Tracking is off."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import psutil

from benchmarks.harness import Report
from benchmarks.search_reading.killed_search import NAME, REPORT_S, REPORTS, write_killed_search
from ripieno.orchestrator.search.strategy.objective_function_search import PROGRESS_S

RIPIENO = (sys.executable, "-m", "ripieno")
REPEATS = 5
START_UP_TRIALS = 2  # `show` of so small a search takes only its start-up
WITHIN_S = 200.0


def _time_show(project: Path, best: float) -> float:
    began_s = time.monotonic()
    shown = subprocess.run([*RIPIENO, "show", NAME], cwd=project, capture_output=True, text=True, check=True)
    assert f"loss {best:.4g}" in shown.stdout, shown.stdout
    return time.monotonic() - began_s


def _kill_with_children(engine: psutil.Process) -> None:
    """End the run at once. After a stop, it would read all its outcomes for the summary."""
    with suppress(psutil.NoSuchProcess):
        for process in [engine, *engine.children(recursive=True)]:
            with suppress(psutil.NoSuchProcess):
                process.kill()


def _time_resume(project: Path, marker: Path) -> float:
    """Return the time from the start of the command, which starts Ray, to the first line of a trial."""
    began_s = time.monotonic()
    environment = {**os.environ, "RAY_ADDRESS": "local"}
    with psutil.Popen([*RIPIENO, "resume", NAME], cwd=project, env=environment, stdout=subprocess.DEVNULL) as engine:
        try:
            while not marker.exists():
                if engine.poll() is not None or time.monotonic() > began_s + WITHIN_S:
                    raise RuntimeError("the resumed search started no trial")
                time.sleep(0.05)
            return time.monotonic() - began_s
        finally:
            _kill_with_children(engine)


def measure(*, quick: bool) -> Report:
    """Measure a search whose trials report once a second."""
    trials = 1_000 if quick else 20_000
    with TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        project = Path(folder)
        marker = project / "started"
        (small := project / "small").mkdir()
        sizes = {project: trials, small: START_UP_TRIALS}
        best = {
            path: write_killed_search(path, marker, count, round(PROGRESS_S / REPORT_S))
            for path, count in sizes.items()
        }
        pairs = [[_time_show(path, best[path]) for path in sizes] for _ in range(REPEATS)]
        show_s, start_up_s = map(median, zip(*pairs, strict=True))
        times = {"show, s": show_s, "start-up, s": start_up_s, "resume, s": _time_resume(project, marker)}
        row = {"trials": trials, "reports": REPORTS, **times}
    return Report("search_reading", {"quick": quick, "repeats": REPEATS}, [row])
