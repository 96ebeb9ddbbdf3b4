"""`python -m benchmarks.multi_node.engine_program SPEC STEPS [KEY=VALUE …]`: `ripieno run`, with a log of its steps.

It validates and runs the spec by the functions that the command calls. STEPS gets a line for each committed step, and
the run's folder is STEPS' folder / "run".
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import TextIO

from ripieno.orchestrator.cli.foreground_run import run_in_foreground
from ripieno.orchestrator.engine.core.messages import Actions, EventBatch, Joined, Left
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.lifecycle.start_and_resume import Runner, launch_run
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.preflight.check_cluster_capacity import make_capacity_check
from ripieno.orchestrator.runtime.workers.ray_prestart import Prestart
from ripieno.orchestrator.spec import Spec

RUN = "run"


class StepLog:
    """An observer that writes `time gradients workers` for each step."""

    def __init__(self, file: TextIO) -> None:
        self._file, self._workers = file, set[str]()
        self._before = 0  # workers when the reported steps began

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        for event in batch.events:
            if isinstance(event, Joined) and event.computes:
                self._workers.discard(event.node)
                self._workers.add(event.worker)
            elif isinstance(event, Left):
                self._workers.discard(event.worker)
        zero_s, lines = time.monotonic() - batch.now_s, []
        for time_s, row in actions.time_rows(batch.now_s):
            if "waited_for" in row.metrics:
                lines.append(
                    f"{zero_s + time_s} {row.metrics['waited_for']:.0f} {self._before or len(self._workers)}\n"
                )
        print(end="".join(lines), file=self._file, flush=True)
        self._before = len(self._workers) if actions.starts_rounds else self._before


def main(spec_file: str, steps_file: str, *overrides: str) -> int:
    with Path(steps_file).open("a") as steps, Prestart(os.environ["RAY_ADDRESS"]) as prestart:
        log = StepLog(steps)

        def watch(spec: Spec, runner: Runner) -> Outcome:
            return run_in_foreground(spec, lambda observers, stop: runner([*observers, log], stop), show="people")

        spec = check(Path(spec_file), overrides, make_capacity_check(prestart), prestart.begin)
        return int(launch_run(spec, prestart, name=RUN, watch=watch).outcome != "done")


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
