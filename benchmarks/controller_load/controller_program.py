"""A controller whose engines are files: `python -m benchmarks.controller_load.controller_program FOLDER URL HOST`.

Ten thousand real engines do not fit on one machine. Everything else is the product's.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path

from ripieno.orchestrator.cli.log_config import log_to_stderr
from ripieno.orchestrator.controller.admission_control import AdmissionRules
from ripieno.orchestrator.controller.engine_processes import EngineExit, Process
from ripieno.orchestrator.controller.grpc_service import ServiceSettings
from ripieno.orchestrator.controller.main_loop import serve
from ripieno.orchestrator.controller.run_queue import Entry, Queue
from ripieno.orchestrator.controller.run_scheduling_pass import Controller
from ripieno.orchestrator.controller.scheduling import Goodput

PORT = 7300
RUN_S = 10.0
CPUS, FINAL_CPUS = 128, 20_000
"""Capacity while runs are submitted, so that most of them queue up, and afterwards, so that they all finish soon."""


class FileEngines:
    """Engines that run for RUN_S. Every start appends its allocation's time to a file that all controllers share."""

    def __init__(self, folder: Path, capacity: dict[str, int]) -> None:
        self._folder, self._capacity = folder, capacity

    def explain_unavailable(self) -> str:
        self._capacity["CPU"] = FINAL_CPUS if (self._folder / "submitted").exists() else CPUS
        return ""

    def start(self, entry: Entry, grant: object = None) -> Process:
        with (self._folder / "starts").open("a") as starts:
            starts.write(f"{entry.run} {entry.changed_s!r}\n")
        return Process(1, time.time())

    def alive(self, entry: Entry) -> bool:
        return time.time() < entry.born_s + RUN_S

    def stop(self, entry: Entry) -> None:
        pass

    def kill(self, entry: Entry) -> None:
        pass

    def end(self, entry: Entry) -> EngineExit:
        return EngineExit("done", "")


def main() -> None:
    folder, url, host = Path(sys.argv[1]), sys.argv[2], sys.argv[3]
    capacity = {"CPU": CPUS}
    log_to_stderr("warning")
    serve(
        Queue(folder / "runs", url),
        lambda queue, heartbeats: Controller(queue, FileEngines(folder, capacity), heartbeats, capacity, Goodput()),
        ServiceSettings(f"{host}:{PORT}", AdmissionRules(capacity)),
        lambda message: print(time.time(), message, flush=True),
    )


if __name__ == "__main__":
    main()
