"""A private Ray instance runs only the processes that actors need, and none outlives its owner."""

from __future__ import annotations

import sys
from pathlib import Path

import psutil
import pytest

from tests.support.fork_server import get_fork_server
from tests.support.remote_worker import wait_until

pytestmark = pytest.mark.integration


def test_private_ray_runs_actors_without_a_dashboard_and_exits_with_a_killed_driver(tmp_path: Path) -> None:
    file = tmp_path / "processes"
    with get_fork_server().fork(
        "tests.support.forked_entry_points:start_private_ray", str(file), path=sys.path
    ) as driver:
        wait_until(file.exists, within_s=120)
        processes = [psutil.Process(int(pid)) for pid in file.read_text().split()]
        names = [process.name() for process in processes]
        driver.kill()
    assert sorted(names) == ["cat", "cat", "gcs_server", "ray::Counter", "raylet"]
    wait_until(lambda: not any(map(_alive, processes)), within_s=60)


def _alive(process: psutil.Process) -> bool:
    return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
