"""`ripieno controller` with a clock that runs at SPEED times the real one.

Usage, shares, loss budgets, cordons and sweeps follow that clock. Processes are no faster than before, so the limits
that wait for one keep their real length, and the durations that engines report are converted.
"""

import json
import sys
import time
from functools import partial
from importlib import import_module
from types import SimpleNamespace

from ripieno.orchestrator.cli import forkserver_entry_point
from ripieno.orchestrator.controller import main_loop
from ripieno.orchestrator.controller.heartbeats import Heartbeats
from ripieno.orchestrator.controller.leader_clock import LeaderClock

SPEED = 24
PACKAGE = "ripieno.orchestrator.controller"
REAL_TIME_MODULES = {f"{PACKAGE}.uploaded_code_store"}  # compares the time with that of files
REAL_LIMITS = {
    "attached_runs": ["SILENCE_S"],
    "leader_clock": ["MIN_JUMP_S"],
    "node_check_scheduling": ["PAUSE_S", "GATHER_S"],
    "placement_tracking": ["SETTLE_S", "REFUSED_S"],
    "run_transitions": ["UNCHECKED_S", "STOP_GRACE_S"],
}
REPORTED_DURATIONS = ("unsaved_s", "longest_unsaved_s", "save_s", "idle_gpu_s")


class FastHeartbeats(Heartbeats):
    def record(self, progress):
        for name in REPORTED_DURATIONS:
            if seconds := getattr(progress, name):
                setattr(progress, name, SPEED * seconds)
        return super().record(progress)


def main(argument):
    """Entry point for `Command`. Successive controllers get the same origin, and so share one clock."""
    origin_s, options = json.loads(argument)

    def read_clock():
        return origin_s + SPEED * (time.time() - origin_s)

    import_module(f"{PACKAGE}.startup")
    fast_time = SimpleNamespace(**{**vars(time), "time": read_clock})
    for name, module in list(sys.modules.items()):
        if name.startswith(PACKAGE) and name not in REAL_TIME_MODULES and vars(module).get("time") is time:
            module.time = fast_time
    for name, limits in REAL_LIMITS.items():
        module = import_module(f"{PACKAGE}.{name}")
        for limit in limits:
            setattr(module, limit, SPEED * getattr(module, limit))
    main_loop.LeaderClock = partial(LeaderClock, system=read_clock, monotonic=read_clock)
    main_loop.Heartbeats = partial(FastHeartbeats, read_clock)
    forkserver_entry_point.command(json.dumps(["controller", *options]))
