"""The thread that ends one of an actor's members before Ray's memory monitor kills the actors of all runs.

Ray counts only an actor's own process, so it cannot find the run that has taken the memory. Near Ray's threshold, each
watch posts the usage of its own members on the `notice_board`. All watches apply the `shortage_rules` to those notices,
and the one that owns the victim ends it. No watch signals another one's processes.
"""

from __future__ import annotations

import re
import signal
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from math import inf
from threading import Lock, Thread
from zlib import crc32

from ripieno._shared.machine_size import MemoryLimit, measure_machine
from ripieno.cluster.node_memory import member_processes as processes
from ripieno.cluster.node_memory import shortage_rules as rules
from ripieno.cluster.node_memory.kill_reasons import MemoryKill
from ripieno.cluster.node_memory.notice_board import OwnNotices, post_notice, read_notices
from ripieno.cluster.node_memory.shortage_rules import Threshold, Totals, Usage

MIN_POLL_S = 0.05
MAX_POLL_S = 1.0
FASTEST_BYTES_PER_S = 4e9
"""The growth that cannot use up the headroom between two polls."""

CPU_SHARE = 0.01
"""The part of a core that measures processes while the node's usage is high but steady."""

USAGE_WAIT_S = 10.0
"""Time after which a member is left out of the choice, if its watch has not posted its usage."""

REPORT_S = 2.0
"""Longest time for which a victim's main process is only stopped, so that its engine learns the reason first."""

RELEASE_S = 30.0
SETTLE_S = 0.5
"""The next victim is chosen this long after the last one has exited, or has failed to within RELEASE_S."""

KEPT_KILLS = 16
MB = 10**6


@dataclass(frozen=True, slots=True)
class Watched:
    """A member's processes on this node.

    Attributes:
        report: Gets the reason if the whole member is ended.
        advice: The end of that reason, unless the member is a worker or an aggregator.
        trial_kills: The notices from which the member learns why a trial has ended.
    """

    tag: int
    pid: int
    account: str
    reserved_bytes: int
    report: Callable[[str], None]
    advice: str = ""
    hosts: int = 1
    is_aggregator: bool = False
    has_trials: bool = False
    trial_kills: deque[str] = field(default_factory=lambda: deque(maxlen=KEPT_KILLS))


class MemoryWatch:
    """Watches members, on a thread that runs while there are any.

    Args:
        read_threshold: Returns Ray's threshold, or None to end no member.
        read_reservable_bytes: Returns the node's memory resource in Ray.
    """

    def __init__(
        self, read_threshold: Callable[[], Threshold | None], read_reservable_bytes: Callable[[], float]
    ) -> None:
        self._read_threshold = read_threshold
        self._read_reservable_bytes = read_reservable_bytes
        self._threshold = Threshold()
        self._lock = Lock()  # held during a check, so a victim's actor stays until the memory is free
        self._is_started = False
        self._members: dict[int, Watched] = {}  # by tag
        self._notices = OwnNotices()
        self._headrooms = deque[tuple[float, int]]()  # recent times and bytes
        self._used_bytes: dict[int, int] = {}  # by tag
        self._measured_headroom = 0
        self._due_s = 0.0
        self._baseline: Totals | None = None  # the lowest of each since measuring began
        self._incomplete_since_s = inf

    @contextmanager
    def cover(self, member: Watched) -> Iterator[None]:
        """Watch a member during the context."""
        with self._lock:
            self._members[member.tag] = member
            if not self._is_started:
                self._is_started = True
                Thread(target=self._watch, name="memory watch", daemon=True).start()
        try:
            yield
        finally:
            with self._lock:
                self._members.pop(member.tag, None)

    def list_processes(self) -> set[int]:
        """Return the processes of all watched members. Thread-safe."""
        members = self._members.copy().values()
        return {pid for member in members for pid in processes.list_processes(member.tag, member.pid)}

    def _watch(self) -> None:
        if (threshold := self._read_threshold()) is None:
            return
        self._threshold = threshold
        try:
            self._check_until_idle()
        except BaseException:
            self._notices.replace(set())  # the other watches would wait for this one to end its member
            raise

    def _check_until_idle(self) -> None:
        while True:
            pause_s = MIN_POLL_S
            with self._lock, suppress(OSError):  # another watch is ending its member, or descriptors have run out
                if not self._members:
                    self._notices.replace(set())
                    self._baseline = None
                    self._is_started = False
                    return
                pause_s = self._check()
            time.sleep(min(max(pause_s, MIN_POLL_S), MAX_POLL_S))

    def _check(self) -> float:
        """End a member if necessary, and return the time until the next check."""
        limits = measure_machine().memory_limits
        limit = min(limits, key=self._find_headroom)
        headroom = self._find_headroom(limit)
        margin_bytes = rules.find_margin_bytes(limit.total_bytes, self._track_growth(headroom))
        spare_bytes = min(self._find_headroom(each) - rules.MEASURED_SHARE * each.total_bytes for each in limits)
        if spare_bytes > 0:
            self._used_bytes = {}
            self._baseline = None
            self._incomplete_since_s = inf
            self._post(limits)
            return spare_bytes / FASTEST_BYTES_PER_S
        is_measured = self._measure_if_due(limit)
        self._post(limits)
        if (is_measured or self._baseline is None or headroom < margin_bytes) and self._find_victim(margin_bytes):
            with post_notice(f"ending:{self._name_scope(limit)}"):
                if found := self._find_victim(margin_bytes):  # the last victim may have exited just now
                    self._end(*found)
        return (headroom - margin_bytes) / FASTEST_BYTES_PER_S

    def _find_headroom(self, limit: MemoryLimit) -> int:
        return self._threshold.find_ceiling_bytes(limit) - limit.used_bytes

    def _read_tightest_limit(self) -> MemoryLimit:
        return min(measure_machine().memory_limits, key=self._find_headroom)

    def _name_scope(self, limit: MemoryLimit) -> int:
        """Return a number that is equal in the watches that run short together."""
        return crc32(f"{limit.group} {self._threshold.find_ceiling_bytes(limit)}".encode())

    def _track_growth(self, headroom: int) -> float:
        """Return the bytes per second by which the usage has grown lately."""
        now_s = time.monotonic()
        self._headrooms.append((now_s, headroom))
        while len(self._headrooms) > 1 and now_s - self._headrooms[1][0] >= rules.LOOKAHEAD_S:
            self._headrooms.popleft()
        then_s, before = self._headrooms[0]
        return (before - headroom) / max(now_s - then_s, rules.LOOKAHEAD_S)

    def _measure_if_due(self, limit: MemoryLimit) -> bool:
        headroom = self._find_headroom(limit)
        step_bytes = max(headroom, rules.find_margin_bytes(limit.total_bytes)) / 4
        is_steady = abs(headroom - self._measured_headroom) < step_bytes
        if is_steady and self._used_bytes.keys() == self._members.keys() and time.monotonic() < self._due_s:
            return False
        started_s = time.thread_time()
        self._used_bytes = {
            tag: processes.measure_bytes(processes.list_processes(tag, member.pid))
            for tag, member in self._members.items()
        }
        self._measured_headroom = headroom
        self._due_s = time.monotonic() + (time.thread_time() - started_s) / CPU_SHARE
        return True

    def _post(self, limits: Collection[MemoryLimit]) -> None:
        texts = set[str]()
        for tag, member in self._members.items():
            texts.update(f"member:{self._name_scope(limit)}:{tag}" for limit in limits)
            texts.update(member.trial_kills)
            if tag in self._used_bytes:
                texts.add(f"usage:{tag}:{member.account}:{member.reserved_bytes}:{self._used_bytes[tag]}")
        self._notices.replace(texts)

    def _read_usages(self, limit: MemoryLimit) -> list[Usage]:
        """Return the usage of all members under a limit, or nothing while some are being measured."""
        tags = set[int]()
        usages: dict[int, Usage] = {}
        scope = self._name_scope(limit)
        for notice in read_notices():
            if found := re.fullmatch(rf"member:{scope}:(\d+)", notice):
                tags.add(int(found[1]))
            elif found := re.fullmatch(r"usage:(\d+):([^:]+):(\d+):(\d+)", notice):
                usage = Usage(int(found[1]), found[2], int(found[3]), int(found[4]))
                usages[usage.tag] = usage
        if tags <= usages.keys():
            self._incomplete_since_s = inf
        else:
            self._incomplete_since_s = min(self._incomplete_since_s, time.monotonic())
            if time.monotonic() < self._incomplete_since_s + USAGE_WAIT_S:
                return []
        return [usage for tag, usage in usages.items() if tag in tags]

    def _find_victim(self, margin_bytes: float) -> tuple[Watched, int] | None:
        """If one of this watch's members must end now, return it and the number of its run's members on the node."""
        limit = self._read_tightest_limit()
        if not (usages := self._read_usages(limit)):
            return None
        totals = Totals(limit.used_bytes, sum(usage.used_bytes for usage in usages))
        self._baseline = Totals(*map(min, totals, self._baseline or totals))
        headroom = self._find_headroom(limit)
        if headroom >= margin_bytes or rules.is_foreign_growth(self._baseline, totals, limit.total_bytes):
            return None
        victim = rules.choose_victim(usages, rules.find_margin_bytes(limit.total_bytes) + max(0, -headroom))
        if victim is None or victim.tag not in self._members:
            return None
        return self._members[victim.tag], sum(usage.run == victim.run for usage in usages)

    def _end(self, member: Watched, workers: int) -> None:
        """End a member's largest trial, or else the member, and wait until the memory is free."""
        pids = processes.list_processes(member.tag, member.pid)
        worker_bytes = used_bytes = self._used_bytes.pop(member.tag)
        supervisor = None
        if member.has_trials and (trials := processes.list_commands(member.tag)):
            sizes = {pid: processes.measure_bytes(tree) for pid, tree in trials.items()}
            largest = max(sizes, key=sizes.__getitem__)
            if sizes[largest] >= worker_bytes - sum(sizes.values()):
                supervisor = largest
                pids = trials[largest]
                used_bytes = sizes[largest]
        pids = processes.drop_reapers(pids, member.tag)
        processes.send_signal(pids, signal.SIGSTOP)
        try:
            kill = MemoryKill(
                used_mb=used_bytes // MB,
                worker_mb=max(worker_bytes, used_bytes) // MB,
                reserved_mb=member.reserved_bytes // MB,
                reservable_mb=int(self._read_reservable_bytes() // MB),
                workers=0 if member.is_aggregator else workers,
                hosts=member.hosts,
            )
            if supervisor is None:
                self._report_end(member, pids, kill)
            else:
                member.trial_kills.append(kill.format_notice(member.tag, supervisor))
            self._post(measure_machine().memory_limits)
        finally:
            if supervisor is None:  # a process may have forked before it was stopped
                pids |= processes.drop_reapers(processes.list_tagged(member.tag), member.tag)
            processes.send_signal(pids, signal.SIGKILL)
        _wait_while(lambda: any(map(processes.is_running, pids)), RELEASE_S)
        time.sleep(SETTLE_S)

    def _report_end(self, member: Watched, pids: set[int], kill: MemoryKill) -> None:
        """Report the reason. The main process keeps its connection until the engine kills it, or Ray is about to."""
        del self._members[member.tag]
        member.report(kill.describe(member.advice))
        processes.send_signal(pids - {member.pid}, signal.SIGKILL)
        is_small = 2 * processes.measure_bytes([member.pid]) < kill.used_mb * MB

        def may_stay() -> bool:
            return is_small or self._find_headroom(self._read_tightest_limit()) > 0

        _wait_while(lambda: processes.is_running(member.pid) and may_stay(), REPORT_S)


def _wait_while(condition: Callable[[], bool], limit_s: float) -> None:
    deadline_s = time.monotonic() + limit_s
    while condition() and time.monotonic() < deadline_s:
        time.sleep(MIN_POLL_S)
