"""Work that only sleeps, and each process's own record of it."""

import json
import os
import time
from pathlib import Path


def work(run, seconds):
    """Sleep, and record the time before and after each second. Fails on a broken GPU."""
    record(run)
    for _ in range(seconds):
        if list_gpus() and Path(os.environ["BREAKABLE_GPUS"], "broken").exists():
            raise RuntimeError("CUDA unknown error - this may be due to an incorrectly set up environment")
        time.sleep(1)
        record(run)


def list_gpus():
    return [gpu for gpu in os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",") if gpu]


def record(run):
    """Append the time to this process's file, whose first line has the process's start, node and GPUs."""
    if "TEAM_DAY_NODE" not in os.environ:  # a check on the user's or the controller's machine
        return
    ticks = int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19])
    with Path(os.environ["TEAM_DAY"], "records", f"{run}.{os.getpid()}.{ticks}").open("a") as file:
        if not file.tell():
            born_s = ticks / os.sysconf("SC_CLK_TCK")
            print(json.dumps([run, os.getpid(), os.environ["TEAM_DAY_NODE"], list_gpus(), born_s]), file=file)
        print(time.clock_gettime(time.CLOCK_BOOTTIME), file=file)
