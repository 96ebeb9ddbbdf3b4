"""An engine to be killed from outside: python -m tests.support.remote_engine FOLDER ADDRESS or local.

It prints the workers' process IDs once both run endless work, and closes its pool when stdin is closed.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

from ripieno.cluster.launchers import RayLauncher
from tests.support.remote_pool import PoolHarness
from tests.support.remote_worker import wait_until


def main(folder: Path, address: str) -> None:
    names = ["worker-0", "worker-1"]
    launcher = RayLauncher(None if address == "local" else address)
    place = PoolHarness(folder / "shared", names, launcher=launcher)
    for number, name in enumerate(names):
        place.ask(number, name, "pid")
    pids = [int(result.metrics["pid"]) for result in place.results(0, 1)]
    for number, name in enumerate(names, start=len(names)):
        place.ask(number, name, "wait", file=str(folder / name))
        wait_until((folder / name).with_suffix(".begun").exists)
    print(json.dumps({"pids": pids}), flush=True)
    sys.stdin.read()
    place.pool.close()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
