"""The time for which a GPU is idle between two queued commands on a warm cluster.

The cluster has one declared GPU. Each command is a shell script that notes the time, sleeps, and notes it again. All
are queued at once, with default settings. The first hand-over is a warm-up.

- idle, s: from one command's last instruction to the next one's first.
"""

from __future__ import annotations

from contextlib import chdir
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.harness import Report, describe_range
from benchmarks.start_up.launch import SystemFailed
from benchmarks.start_up.running_cluster import Cluster, start_cluster
from ripieno import Client

HAND_OVERS = 10
QUICK_HAND_OVERS = 3
COMMAND_S = 5
SCRIPT = f'first=$(date +%s.%N); sleep {COMMAND_S}; echo "$first $(date +%s.%N)" >> "$0"'


def measure(*, quick: bool) -> Report:
    """Measure with and without MLflow. Raises SystemFailed."""
    count = QUICK_HAND_OVERS if quick else HAND_OVERS
    report = Report("start_up", {"quick": quick, "hand-overs": count, "command, s": COMMAND_S})
    with start_cluster(gpus=1) as cluster:
        for is_tracked in (True, False):
            idle_s = _time_hand_overs(cluster, count + 1, is_tracked=is_tracked)[1:]
            report.rows.append({"MLflow": "yes" if is_tracked else "no", **describe_range("idle, s", idle_s)})
    return report


def _time_hand_overs(cluster: Cluster, count: int, *, is_tracked: bool) -> list[float]:
    client = Client(cluster.state)
    with TemporaryDirectory(prefix="backlog-") as folder, chdir(folder):
        record = Path(folder, "times")
        spec = {
            "command": ["sh", "-c", SCRIPT, str(record)],
            "resources": {"per_worker": {"gpu": 1}},
            "state": str(cluster.state),
            "tracking": {"enabled": is_tracked},
        }
        for name in client.submit_all({f"command{number}": spec for number in range(count + 1)}):
            if (run := client.wait(name)).status != "done":
                raise SystemFailed(run.why)
        times_s = [[*map(float, line.split())] for line in record.read_text().splitlines()]
    return [first_s - last_s for (_, last_s), (first_s, _) in pairwise(times_s)]
