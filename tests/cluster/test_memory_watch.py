"""The memory watch on real processes, under mocked cgroup files. Each member has a watch of its own, as on a node."""

import os
import subprocess
import sys
import time
from contextlib import ExitStack
from threading import Event

import pytest

from ripieno._shared import machine_size
from ripieno._shared.machine_size import MemoryLimit
from ripieno.cluster.node_memory import member_processes, watch
from ripieno.cluster.node_memory.kill_reasons import MemoryKill
from ripieno.cluster.node_memory.notice_board import post_notice, read_notices
from ripieno.cluster.node_memory.process_tags import RLIMIT_LOCKS, make_tag
from ripieno.cluster.node_memory.shortage_rules import (
    Threshold,
    Usage,
    choose_victim,
    find_margin_bytes,
    parse_threshold,
)
from tests.support.short_node import MB, is_alive

GB = 1000 * MB
HOLDER = f"""
import os, resource, sys
tag, size, forks = map(int, sys.argv[1:])
resource.setrlimit({RLIMIT_LOCKS}, (tag, -1))
if not os.fork():
    os.setsid()
    if os.fork():
        os._exit(0)
    kept = b"x" * size
    if all(os.fork() for _ in range(forks)):
        print(os.getpid(), flush=True)
sys.stdin.read()
"""
"""A process whose memory is held by a daemon that has left its tree, and is shared with that daemon's forks."""


def wait_until(condition):
    deadline_s = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.01)


class Node:
    """It has 1 GB, so Ray kills at 950 MB."""

    def __init__(self, stack):
        self.stack = stack
        self.foreign_mb = 0
        self.sizes_mb = {}  # by process ID
        self.reasons = {}  # likewise
        self.tags = []
        self.reads = 0

    def start(self, size_mb, reserved_mb=0, forks=0):
        self.tags.append(tag := make_tag())
        words = [sys.executable, "-S", "-c", HOLDER, *map(str, (tag, size_mb * MB, forks))]
        main = self.stack.enter_context(subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        pid = int(main.stdout.readline())
        self.sizes_mb = {**self.sizes_mb, pid: size_mb}

        def report(reason):
            self.reasons[pid] = reason
            main.kill()

        member = watch.Watched(tag, main.pid, str(tag), reserved_mb * MB, report)
        self.stack.enter_context(watch.MemoryWatch(Threshold, lambda: GB).cover(member))
        wait_until(lambda: any(str(tag) in notice for notice in read_notices()))
        return pid

    def fill_to(self, used_mb):
        self.foreign_mb = used_mb - sum(self.sizes_mb.values())

    def measure(self):
        self.reads += 1
        used_mb = self.foreign_mb + sum(size for pid, size in self.sizes_mb.items() if is_alive(pid))
        return machine_size.MachineSize(1, (MemoryLimit(GB, used_mb * MB, (os.getpid(),)),))

    def await_checks(self):
        last = self.reads + 10 * len(self.tags)
        wait_until(lambda: self.reads >= last or self.reasons.keys() == self.sizes_mb.keys())


@pytest.fixture
def node(monkeypatch):
    for name in ("MIN_POLL_S", "MAX_POLL_S", "SETTLE_S"):
        monkeypatch.setattr(watch, name, 0.01)
    with ExitStack() as stack:
        node = Node(stack)
        monkeypatch.setattr(watch, "measure_machine", node.measure)
        yield node
    wait_until(lambda: not any(str(tag) in notice for notice in read_notices() for tag in node.tags))


@pytest.fixture(params=["small", "large", "too large to read"])
def _process_size(request, monkeypatch):
    """The PSS of a process with hundreds of GB takes longer to read than a leak takes to fill the node."""
    has_ended = Event()
    if request.param != "small":
        monkeypatch.setattr(member_processes, "EXACT_BYTES", -1)  # a dead process has 0
        monkeypatch.setattr(member_processes, "_shared_pages", type(member_processes._shared_pages)())
    if request.param == "too large to read":
        monkeypatch.setattr(member_processes, "_measure_process", lambda pid: has_ended.wait())
    yield
    has_ended.set()


@pytest.mark.usefixtures("_process_size")
def test_only_the_member_furthest_above_its_reservation_ends(node):
    within = node.start(120, reserved_mb=150)
    with_loaders = node.start(40, forks=3)
    culprit = node.start(90, reserved_mb=10)
    with post_notice(f"usage:{os.getpid()}:malformed"):
        node.fill_to(940)
        wait_until(lambda: not is_alive(culprit))
        node.await_checks()
    assert [*node.reasons] == [culprit]
    assert 0.09 <= float(node.reasons[culprit].partition("used ")[2].split()[0]) <= 0.11
    assert is_alive(within)
    assert is_alive(with_loaders)


def test_no_process_is_measured_while_the_node_has_memory_to_spare(node, monkeypatch):
    measured = []
    monkeypatch.setattr(member_processes, "measure_bytes", measured.append)
    node.start(40)
    node.fill_to(850)
    node.await_checks()
    assert (measured, node.reasons) == ([], {})


def test_a_steady_run_is_not_ended_for_the_growth_of_another_program(node):
    node.start(60)
    for used_mb in (880, 945):
        node.fill_to(used_mb)
        node.await_checks()
    assert node.reasons == {}


def test_a_run_is_not_ended_if_that_would_not_help(node):
    node.start(1)
    node.start(40, reserved_mb=60)
    node.fill_to(945)
    node.await_checks()
    assert node.reasons == {}


def test_the_members_of_a_run_count_together():
    spread = [Usage(1, "a", 0, 30), Usage(2, "a", 0, 40)]
    lending = [Usage(3, "b", 100, 1), Usage(4, "b", 0, 90)]
    assert choose_victim([*spread, *lending, Usage(5, "c", 0, 60)], 1) == spread[1]
    assert choose_victim(lending, 1) is None


def test_a_searchs_aggregator_may_use_what_its_workers_have_left():
    aggregator = Usage(1, "search", 0, 6)
    leak = Usage(3, "leak", 16, 21)
    assert choose_victim([aggregator, Usage(2, "search.1", 64, 10), leak], 1) == leak
    assert choose_victim([aggregator, Usage(2, "search.1", 10, 10), leak], 1) == aggregator


def test_the_margin_of_a_large_node_is_small_unless_it_fills_quickly():
    assert find_margin_bytes(200 * GB) == GB
    assert find_margin_bytes(200 * GB, 10 * GB) == find_margin_bytes(2000 * GB) == 5 * GB
    assert find_margin_bytes(2000 * GB, 40 * GB) == 20 * GB
    assert find_margin_bytes(8 * GB, 10 * GB) == 400 * MB


@pytest.mark.parametrize(
    ("config", "variables", "ceiling"),
    [
        ({}, {}, 950),
        ({}, {"RAY_memory_usage_threshold": "0.5"}, 500),
        ({"memory_usage_threshold": 0.75}, {"RAY_memory_usage_threshold": "0.5"}, 750),
        ({}, {"RAY_min_memory_free_bytes": "10"}, 990),
        ({}, {"RAY_min_memory_free_bytes": "400"}, 950),
        ({}, {"RAY_memory_usage_threshold": "nan", "RAY_min_memory_free_bytes": "much"}, 950),
        ({}, {"RAY_memory_monitor_refresh_ms": "0"}, None),
        ({"count_swap_in_memory_monitor": True}, {}, None),
    ],
)
def test_rays_settings_apply(config, variables, ceiling):
    threshold = parse_threshold(config, variables)
    assert (threshold and threshold.find_ceiling_bytes(MemoryLimit(1000, 0))) == ceiling


def test_a_limit_that_ray_does_not_see_may_be_used_up():
    assert Threshold().find_ceiling_bytes(MemoryLimit(1000, 0, is_nested=True)) == 1000


def test_the_advice_names_only_a_reservation_that_the_node_can_give():
    kill = MemoryKill(used_mb=3210, worker_mb=3210, reserved_mb=0, reservable_mb=7000, workers=1, hosts=1)
    assert "memory_gb to 3.3" in kill.describe()
    assert "memory_gb to 6.6" in kill._replace(hosts=2).describe()
    assert "at most 2" in kill._replace(workers=4).describe()
    assert "3.3" not in kill._replace(reservable_mb=3250).describe()
