"""A large search that was killed, written by the real engine from the results of simulated workers."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import chdir, suppress
from math import inf
from pathlib import Path
from typing import Any

from ripieno.orchestrator.engine.core.messages import Actions, EventBatch, Ref, Work
from ripieno.orchestrator.engine.core.objective_function_trial_requests import ENDED, METRIC, POINT, SECONDS
from ripieno.orchestrator.engine.worker_pools.in_process_pool import InlinePool
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.spec import Spec

NAME = "large"
REPORTS = 50
WORKERS = 2
REPORT_S = 1.0
SNAPSHOTS = 10.5  # in the whole run, so that a resume replays its last twentieth
OBJECTIVE = """
import time
from pathlib import Path

def train(config):
    Path({marker!r}).touch()
    time.sleep(600)
"""


class Killed(BaseException):
    """Ends the engine without a last snapshot."""


class SimulatedTrials:
    """Workers whose results have `per_result` reports each, and the observer that kills the engine after `trials`.

    Attributes:
        best: The lowest last loss.
    """

    def __init__(self, trials: int, per_result: int) -> None:
        self.best = inf
        self.now_s = 0.0
        self._left = trials
        self._per_result = per_result
        self._running: dict[int, tuple[float, int]] = {}  # each trial's floor and step

    def execute(self, work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
        params: Any = work.params
        floor, before = self._running.pop(params["trial"], None) or (sum(params["config"].values()), 0)
        step = before + self._per_result
        loss = floor + 1 / step
        self.now_s += self._per_result * REPORT_S / WORKERS
        if step < REPORTS:
            self._running[params["trial"]] = floor, step
        else:
            self.best = min(self.best, loss)
            self._left -= 1
        points = {f"{POINT}{float(at)}": floor + 1 / at for at in range(before + 1, step + 1)}
        return {}, {**points, f"{METRIC}loss": loss, SECONDS: step * REPORT_S, ENDED: float(step >= REPORTS)}

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        if not self._left:
            raise Killed


def write_killed_search(project: Path, marker: Path, trials: int, per_result: int) -> float:
    """Write the search `NAME` into the project's runs, and return its best loss. A real trial creates `marker`."""
    (project / "objective.py").write_text(OBJECTIVE.format(marker=str(marker)), encoding="utf-8")
    space = {name: {"float": [0, 1]} for name in "abcde"}
    search = {"objective": "objective:train", "metric": "loss", "method": "random", "space": space}
    spec = {
        "search": {**search, "trials": 2 * trials, "workers": WORKERS},
        "times": {"snapshot_s": trials * REPORTS * REPORT_S / WORKERS / SNAPSHOTS},
        "tracking": {"enabled": False},
        "state": str(project / "runs"),
    }
    simulated = SimulatedTrials(trials, per_result)
    pool = InlinePool(WORKERS, simulated.execute, lambda: simulated.now_s)
    with chdir(project), suppress(Killed):
        start(Spec.model_validate(spec), open_pool=lambda *_: pool, observers=[simulated], name=NAME)
    return simulated.best
