"""`python -m tests.team_day [MINUTES]`: three users' day on a real cluster, with faults. The default is 60 minutes.

Prints every violation, and exits with 1 if there is one. The logs are kept. The runs of a shorter day are shorter too,
so their start-up alone can exceed the tolerance for usage.

Needs root, iproute2 and PostgreSQL. The day has namespaces of its own, so it reaches only loopback, and no process
outlives it.
"""

import os
import secrets
import subprocess
import sys
from argparse import ArgumentParser
from pathlib import Path
from tempfile import mkdtemp

from tests.support.postgresql import find_programs

NAMESPACES = ["setpriv", "--pdeathsig=KILL", "unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
INIT = 'set -e; ip link set lo up; mount -t tmpfs shm /dev/shm; "$@" & wait $!'
"""Process 1, which also reaps orphans."""


def make_environment(folder: Path) -> dict[str, str]:
    inherited = {
        name: text for name, text in os.environ.items() if not name.startswith(("RAY_", "RIPIENO_", "MLFLOW_"))
    }
    return inherited | {
        "TEAM_DAY": str(folder),
        "HOME": str(folder / "home"),
        "XDG_STATE_HOME": str(folder / "home"),
        "TMPDIR": str(folder / "tmp"),
        "OMP_NUM_THREADS": "1",
        "MLFLOW_DISABLE_TELEMETRY": "true",
        "AWS_EC2_METADATA_DISABLED": "true",
        "RAY_TMPDIR": str(folder),
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN": secrets.token_hex(32),
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # loopback
        # The nodes share a few cores.
        "RAY_enable_worker_prestart": "0",
        "RAY_prestart_worker_first_driver": "0",
        "RAY_enable_metrics_collection": "0",
        "RAY_agent_register_timeout_ms": "300000",
        "RAY_worker_niceness": "0",
    }


def main() -> int:
    parser = ArgumentParser(prog="python -m tests.team_day", description=__doc__)
    parser.add_argument("minutes", type=int, nargs="?", default=60)
    minutes = parser.parse_args().minutes
    if minutes < 1:
        parser.error(f"minutes must be at least 1, not {minutes}")
    if os.getuid() != 0 or find_programs() is None:
        parser.error("the day needs root and PostgreSQL")
    folder = Path(mkdtemp(prefix="day-", dir="/tmp"))  # short, for Ray's sockets
    for name in ("home", "tmp", "records", "submissions"):
        (folder / name).mkdir()
    print(f"logs: {folder}", flush=True)
    day = [sys.executable, "-u", "-m", "tests.team_day.day", str(folder), str(minutes)]
    return subprocess.call([*NAMESPACES, "bash", "-c", INIT, "init", *day], env=make_environment(folder))


if __name__ == "__main__":
    sys.exit(main())
