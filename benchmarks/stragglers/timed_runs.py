"""Runs of several scripts in turn, on ranks that have a core each."""

from __future__ import annotations

import ctypes
import gc
import os
import random
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Any

import torch
import torch.distributed as dist

PLAIN = "plain"
OURS = "rebatch"
PEER = "batch_rebalance"

SPIN = """
import os, sys, time
parent, period_s, turn = map(float, sys.argv[1:])
while os.getppid() == parent:
    now_s = time.monotonic()
    if period_s and now_s // period_s % 2 != turn:
        time.sleep(period_s - now_s % period_s)
"""


def pin_rank(rank: int) -> None:
    """Pin this rank before its threads start. A waiting rank would otherwise lend its core to the other."""
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[rank % len(cores)]})


def connect_pinned() -> None:
    pin_rank(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("gloo")


@contextmanager
def share_core(period_s: float = 0.0, turn: int = 0) -> Iterator[None]:
    """Run a busy process on this rank's core. With `period_s`, it is busy only in the even or the odd periods."""
    command = [sys.executable, "-S", "-c", SPIN, str(os.getpid()), str(period_s), str(turn)]
    with subprocess.Popen(command) as neighbor:
        try:
            yield
        finally:
            neighbor.kill()


def time_scripts(
    setting: str, scripts: Mapping[str, Callable[[], object]], tokens: int, runs: int
) -> list[dict[str, Any]]:
    """Return a row for each script. Its ratios are medians over the turns, in each of which all scripts run once."""
    times_s: dict[str, list[float]] = {name: [] for name in scripts}
    peaks: dict[str, list[int]] = {name: [] for name in scripts}
    for turn in range(runs):
        for name in random.Random(turn).sample(list(scripts), len(scripts)):
            _reset_peak()
            dist.barrier()
            start_s = time.perf_counter()
            scripts[name]()
            dist.barrier()
            times_s[name].append(time.perf_counter() - start_s)
            peaks[name].append(_find_peak_bytes())
    rows = []
    for name, own_s in times_s.items():
        row = {"setting": setting, "script": name, "tokens/s": tokens / median(own_s)}
        row |= {"tokens/s: from": tokens / max(own_s), "tokens/s: to": tokens / min(own_s)}
        for other in (other for other in (PLAIN, PEER) if other in scripts):
            ratios = sorted(theirs / own for theirs, own in zip(times_s[other], own_s, strict=True))
            row |= {f"over {other}": median(ratios), f"range over {other}": f"{ratios[0]:.2f} to {ratios[-1]:.2f}"}
        rows.append(row | {"memory over plain": max(peaks[name]) / max(peaks[PLAIN])})
    return rows


def _reset_peak() -> None:
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)  # what the previous script has freed
    Path("/proc/self/clear_refs").write_text("5")


def _find_peak_bytes() -> int:
    """Return the largest peak of any rank's resident memory."""
    peak = torch.tensor(int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0]) * 1024)
    dist.all_reduce(peak, dist.ReduceOp.MAX)
    return int(peak)
