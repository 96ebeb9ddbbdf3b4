"""The processes, shared memory and temporary files in the day's namespaces."""

import re
from collections import Counter
from contextlib import suppress
from pathlib import Path
from tempfile import gettempdir

import psutil

from tests.team_day.report import wait_for

CLEAN_UP_S = 45


def take_inventory():
    """Count what exists, by names without IDs, so that a new controller's belongings equal the previous one's."""
    names = [f"shared memory {path.name}" for path in Path("/dev/shm").rglob("*")]
    names += [f"temporary file {path.relative_to(gettempdir())}" for path in Path(gettempdir()).rglob("*")]
    for process in psutil.process_iter():
        with suppress(psutil.NoSuchProcess):
            if process.name() != "postgres":  # it has one for each pooled connection
                names.append(f"process {process.name()}: {' '.join(process.cmdline()).strip()}")
    return Counter(re.sub(r"[0-9a-f]{6,}|\d+", "#", name)[:200] for name in names)


def check_leftovers(report, before, moment):
    left = Counter()

    def is_clean():
        nonlocal left
        left = take_inventory() - before
        return not left

    wait_for(is_clean, CLEAN_UP_S)
    report.figures[f"Processes, shared memory and temporary files left {moment}"] = left.total()
    for name, count in left.items():
        report.expect(False, f"left {moment}: {count} of {name}")
