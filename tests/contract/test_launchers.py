"""The contract of every Launcher. A new one subclasses LauncherContract."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

import psutil
import pytest

from ripieno.cluster.launchers import Launcher
from ripieno.orchestrator.engine.core.messages import Cause, Left
from ripieno.testing.local_launcher import LocalProcesses
from tests.support.fork_server import get_fork_server
from tests.support.remote_pool import PoolHarness
from tests.support.remote_worker import wait_until

NAMES = ["worker-0", "worker-1", "worker-2"]


class LauncherContract:
    @pytest.fixture
    def workplace(self, launcher: Launcher, tmp_path: Path) -> Iterator[PoolHarness]:
        workplace = PoolHarness(tmp_path / "shared", NAMES[:1], launcher=launcher)
        yield workplace
        workplace.pool.close()

    def test_scaling_up_and_down_leaves_the_remaining_members_running(
        self, workplace: PoolHarness, tmp_path: Path
    ) -> None:
        (stays,) = pids(workplace, NAMES[:1], first=0)
        workplace.set_members(NAMES)
        before = pids(workplace, NAMES, first=10)
        for number, name in enumerate(NAMES):
            workplace.ask(20 + number, name, "wait", file=str(tmp_path / name))
            wait_until((tmp_path / name).with_suffix(".begun").exists)
        workplace.set_members(NAMES[:1])
        lost = [result.failure for result in workplace.results(21, 22)]
        assert [failure.cause for failure in lost if failure] == [Cause.PREEMPTED] * 2
        wait_until(lambda: not any(psutil.pid_exists(pid) for pid in before[1:]))
        workplace.set_members(NAMES)
        (tmp_path / NAMES[0]).touch()
        assert workplace.results(20)[0].failure is None
        after = pids(workplace, NAMES, first=30)
        assert [before[0], after[0]] == [stays] * 2
        assert not {*before[1:]} & {*after}
        left = {event for event in workplace.history.events if isinstance(event, Left)}
        assert left == {Left(name, Cause.PREEMPTED) for name in NAMES[1:]}


class TestLocalProcesses(LauncherContract):
    @pytest.fixture
    def launcher(self) -> Launcher:
        return LocalProcesses(get_fork_server())


def pids(place: PoolHarness, names: Sequence[str], first: int) -> list[int]:
    """Return these workers' process IDs, using work IDs from this number on."""
    for number, name in enumerate(names, first):
        place.ask(number, name, "pid")
    results = place.results(*range(first, first + len(names)))
    return [int(result.metrics["pid"]) for result in sorted(results, key=lambda result: result.work_id)]
