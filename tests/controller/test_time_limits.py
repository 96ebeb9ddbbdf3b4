"""The controller's long time limits, apart from the scheduler's, on a clock that passes each of them several times."""

import os
import time
from itertools import count

import pytest

from ripieno.orchestrator.controller import remote_command_service, uploaded_code_store
from ripieno.orchestrator.controller.node_table import load_nodes
from ripieno.orchestrator.controller.run_deletion import SWEEP_S, PackageSweep, Retention
from ripieno.orchestrator.controller.run_transitions import STOP_GRACE_S
from ripieno.orchestrator.controller.scheduling.node_health import (
    CORDON_S,
    DAY_S,
    HOUR_S,
    MEMORY_S,
    RECHECK_S,
    Fault,
    Health,
    record_fault,
    update_cordons,
)
from tests.controller import test_deletion
from tests.controller.test_node_health import fail, finish, list_states, start
from tests.controller.test_node_placement import NodeCluster
from tests.controller.test_remote_users import replace_command
from tests.support.virtual_clock import VirtualClock

TICK_S = 300.0
TURNS = range(3)


class Pool:
    """A faulty node beside a sound one."""

    def __init__(self):
        self.node = Health()
        self.nodes = {"faulty": self.node, "sound": Health()}
        self.now_s = 0.0
        self.check_failure = ""
        self.checks = 0
        self._runs = map(str, count())

    def fail(self, kind):
        run = next(self._runs)
        record_fault(self.nodes, "faulty", Fault(self.now_s, kind, run, "command"), 2)

    def wait(self, duration_s):
        """Let time pass, and return the part of it in which the node was cordoned."""
        cordoned_s = 0.0
        for _ in range(round(duration_s / TICK_S)):
            if self.node.check_due_s is not None and self.node.check_due_s <= self.now_s:
                self.node.record_check(self.now_s, {"command": (self.check_failure, "")})
                self.checks += 1
            update_cordons([*self.nodes.values()], self.now_s)
            self.node.forget(self.now_s)
            cordoned_s += TICK_S * bool(self.node.cordon)
            self.now_s += TICK_S
        return cordoned_s

    def measure_cordon_s(self):
        return sum(iter(lambda: self.wait(TICK_S), 0.0))


@pytest.mark.parametrize("kind", ["hardware", "start"])
def test_cordons_double_up_to_a_day_and_start_afresh_after_a_sound_week(kind):
    pool = Pool()
    for _ in TURNS:
        lengths_h = []
        for _ in range(9):
            assert not pool.wait(2 * HOUR_S)
            pool.fail(kind)
            lengths_h.append(pool.measure_cordon_s() / HOUR_S)
        assert lengths_h == [0.25, 0.5, 1, 2, 4, 8, 16, 24, 24]
        assert pool.node.explain_suspicion(pool.now_s + DAY_S - HOUR_S)
        assert not pool.node.explain_suspicion(pool.now_s + DAY_S)
        assert not pool.wait(MEMORY_S)


def test_nightly_losses_do_not_lengthen_a_nodes_next_cordon():
    pool = Pool()
    for _ in range(9):
        pool.node.record_loss(pool.now_s)
        assert not pool.wait(DAY_S)
    pool.fail("hardware")
    assert pool.node.list_avoiding_runs(pool.now_s + HOUR_S - 1)
    assert not pool.node.list_avoiding_runs(pool.now_s + HOUR_S)
    assert pool.measure_cordon_s() == CORDON_S


def test_a_node_that_keeps_leaving_is_cordoned_for_ever_longer():
    pool = Pool()
    for turn in range(9):
        for _ in range(3):
            assert not pool.wait(2 * TICK_S)
            pool.node.record_loss(pool.now_s)
        assert pool.measure_cordon_s() == min(DAY_S, CORDON_S * 2**turn)


def test_a_failing_check_outlasts_the_memory_of_its_fault():
    pool = Pool()
    pool.check_failure = "Xid 48"
    pool.fail("device")
    assert pool.wait(3 * MEMORY_S) == 3 * MEMORY_S
    assert pool.checks == 3 * MEMORY_S / RECHECK_S
    pool.check_failure = ""
    assert pool.wait(HOUR_S) <= RECHECK_S
    assert pool.node.is_in_service


@pytest.mark.slow
def test_each_fault_of_a_long_command_cordons_its_node(queue):
    cluster = NodeCluster(queue, 1, 1)
    start(cluster, "run")
    for _ in TURNS:
        node = fail(cluster, "run")
        assert list_states(cluster) == {node: "cordoned"}
        for _ in range(2):
            cluster.settle(DAY_S)
        assert not list_states(cluster)


@pytest.mark.slow
@pytest.mark.parametrize(("has_fault", "limit_s"), [(False, DAY_S), (True, MEMORY_S)])
def test_an_absent_node_is_forgotten_each_time(queue, has_fault, limit_s):
    cluster = NodeCluster(queue, 1, 1)
    for run in map(str, TURNS):
        start(cluster, run, on="b")
        if has_fault:
            fail(cluster, run, "error")
        finish(cluster, run, "failed")
        node = cluster.nodes.pop()
        cluster.settle()
        cluster.settle(limit_s - TICK_S)
        assert "b" in load_nodes(queue)
        cluster.settle(2 * TICK_S)
        assert "b" not in load_nodes(queue)
        cluster.nodes.append(node)


@pytest.mark.slow
def test_each_stop_of_a_long_run_has_the_whole_grace(controlled):
    cluster = NodeCluster(controlled.queue, 1)
    cluster.submit("run")
    for _ in TURNS:
        cluster.settle()
        cluster.settle(DAY_S)
        controlled.client.pause("run")
        for after_s in (1, STOP_GRACE_S - 1):
            cluster.look(cluster.now_s + after_s)
            assert "run" in cluster.engines.running
        for _ in range(2):
            cluster.look(cluster.now_s + 2)
        assert (controlled.queue.get("run").status, cluster.engines.running) == ("paused", {})
        controlled.client.resume("run")


@pytest.mark.slow
@pytest.mark.parametrize("jump_s", [0, 365 * DAY_S])
def test_retention_goes_on_for_days_also_after_the_clock_was_set_back(controlled, jump_s):
    controlled.client.set_policy({"retention_days": 1})
    retention = Retention(controlled.queue)
    retention.enforce(jump_s)
    for turn in TURNS:
        ended_s = 2 * turn * DAY_S
        test_deletion.finish(controlled.queue, f"run-{turn}", since_s=ended_s)
        for hour in range(26):
            retention.enforce(ended_s + hour * SWEEP_S)
            assert len(controlled.queue.list_all()) == (hour <= 24)


@pytest.mark.parametrize("jump_s", [0, 365 * DAY_S])
def test_abandoned_uploads_are_swept_for_days_also_after_the_clock_was_set_back(queue, monkeypatch, jump_s):
    clock = VirtualClock(now_s=time.time()).install(monkeypatch, uploaded_code_store)
    folder = queue.folder / uploaded_code_store.PACKAGES
    packages = uploaded_code_store.Packages(folder)
    sweep = PackageSweep(queue)
    sweep.enforce(clock.now_s + jump_s)
    for turn in TURNS:
        packages.take(str(turn) * 64, 9, 0, b"half")
        (file,) = folder.iterdir()
        os.utime(file, (clock.now_s, clock.now_s))
        clock.sleep(uploaded_code_store.CLAIM_S - 1)
        packages.remove(file.stem)
        for hour in range(1, 25):
            clock.sleep(SWEEP_S)
            sweep.enforce(clock.now_s)
            assert file.exists() == (hour < 24)


@pytest.mark.slow
def test_each_hanging_remote_command_gets_its_own_hour(controlled, monkeypatch):
    replace_command(monkeypatch, "import time; time.sleep(600)")
    monkeypatch.setattr(remote_command_service, "POLL_S", 0.001)
    clock = VirtualClock(tick_s=60).install(monkeypatch, remote_command_service)
    for _ in TURNS:
        began_s = clock.now_s
        assert controlled.client.execute("list", (), (), None, lambda *_: None) == 1
        assert 1 <= (clock.now_s - began_s) / remote_command_service.TIME_LIMIT_S < 1.2
