"""The shared local Ray instance is reused, stays up while in use, and exits afterward."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from ripieno.cluster.launchers import use_shared_ray
from tests.support.fork_server import get_fork_server
from tests.support.remote_worker import wait_until

pytestmark = pytest.mark.integration


def test_shared_ray_outlives_its_starter_only_while_a_driver_is_connected(tmp_path: Path) -> None:
    file = tmp_path / "ray"
    held, hold = os.pipe()
    with use_shared_ray(file) as environment:
        reached = environment()
        driver = get_fork_server().fork(  # a driver may have imported Ray before
            "tests.support.forked_entry_points:stay_connected",
            reached["RAY_ADDRESS"],
            path=sys.path,
            environment=reached,
            streams=(held, 1, 2),
        )
    with driver, use_shared_ray(file) as environment:
        assert environment() == reached
        os.close(hold)
        driver.wait(120)
    os.close(held)
    wait_until(lambda: not file.stat().st_size, within_s=120)
