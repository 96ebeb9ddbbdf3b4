"""Holds a GPU worker's failure back until a probe has said whether the GPU is at fault.

A worker's arrival likewise waits for a reading of its GPUs' memory.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from math import inf
from threading import Event, Thread
from typing import NamedTuple

from ripieno._shared.warning_kinds import Warn
from ripieno.cluster.device_errors import classify_device_error
from ripieno.cluster.gpu_probe import ProbeResult
from ripieno.cluster.launchers import Launcher
from ripieno.cluster.launchers.node_grant import get_grant_channel
from ripieno.cluster.worker_connections import Peer
from ripieno.orchestrator.engine.core.messages import CAUGHT_ERROR, Cause, Failure
from ripieno.orchestrator.engine.worker_pools.connection_event_queue import PeerJoined, PeerLeft, PeerResult
from ripieno.orchestrator.engine.worker_pools.gpu_retirement import Finding, GpuRetirement, Location

PAUSE_S = 5.0
"""The least time between two probes of the same GPUs."""

VALID_S = 120.0
"""Time for which a probe's result also applies to later failures of the same kind."""

KIND_CHARS = 40
ERROR_LINE = re.compile(r"\b(?!ChildFailedError)\w*(?:Error|Exception)\b.*")
"""An exception and its message. The one that torchrun raises is the same for every cause."""

PROBED_CAUSES = (Cause.USER_ERROR, Cause.DEVICE_ERROR, Cause.OUT_OF_MEMORY, Cause.UNFIT)

CAUGHT = Failure(Cause.USER_ERROR, "a client failed")
"""The failure that the metric CAUGHT_ERROR stands for."""


class Released(NamedTuple):
    """A notification that the pool may handle now, and what is wrong with its worker's GPUs, if anything."""

    notification: PeerJoined | PeerLeft | PeerResult
    finding: Finding | None = None


class _Held(NamedTuple):
    notification: PeerJoined | PeerLeft | PeerResult
    finding: Future[Finding | None]

    def release(self) -> Released:
        return Released(self.notification, self.finding.result() if self.finding.done() else None)


class _Probe(NamedTuple):
    started_s: float
    finding: Future[Finding | None]


class GpuProbing:
    """Starts probes, and releases the notifications that waited for them. Use it on the engine's thread.

    Each worker's notifications keep their order. So do all failures, since a command's first one is the cause.

    Args:
        wake: Has the engine's thread call `release`. Any thread may call it.
        closed: Set when the pool closes.
    """

    def __init__(self, launcher: Launcher | None, gpus: GpuRetirement, wake: Callable[[], None], closed: Event) -> None:
        self._launcher = launcher
        self._gpus = gpus
        self._wake = wake
        self._closed = closed
        self._held: list[_Held] = []
        self._probes: dict[Location, dict[str, _Probe]] = {}  # by the kind of failure, oldest first
        self._ended_s: dict[Location, float] = {}

    def pass_on(self, notification: PeerJoined | PeerLeft | PeerResult, share: Sequence[int] = ()) -> list[Released]:
        """Take a notification, and return those that need not wait. `share` is that of a result's `Location`."""
        peer = notification.peer
        if self._launcher is None or peer.site:
            return [Released(notification)]
        earlier = [held for held in self._held if held.notification.peer is peer]
        if isinstance(notification, PeerLeft):
            self._held = [held for held in self._held if held.notification.peer is not peer]
            return [*map(_Held.release, earlier), Released(notification)]
        finding = self._start(notification, share)
        if finding is None and earlier and not share:  # trials on the worker's other GPUs go on
            finding = Future()
            finding.set_result(None)
        if finding is None:
            return [Released(notification)]
        self._held.append(_Held(notification, finding))
        return []

    def release(self) -> list[Released]:
        """Return the notifications whose wait has ended."""
        released = []
        waiting: list[_Held] = []
        for held in self._held:
            if held.finding.done() and not any(_must_follow(held, other) for other in waiting):
                released.append(held.release())
            else:
                waiting.append(held)
        self._held = waiting
        return released

    def probe(self, location: Location) -> Finding | None:
        """Probe a worker's GPUs, and have a controller run its operator's check. Blocks; any thread may call it."""
        assert self._launcher is not None
        channel = get_grant_channel()
        is_ignored = channel is not None and channel.grant.ignores_probe
        result = self._launcher.probe(location.worker, location.share, memory_only=is_ignored)
        if result.check.problem:
            Warn.RECOVERED.emit("probe_inconclusive", place=str(location), reason=result.check.problem)
        if self._gpus.borrows_gpus(location.worker):  # the script may fill them itself
            result = result._replace(occupied=())
        if finding := _interpret(result):
            return finding
        failure = channel.ask_for_check(location.node_id) if channel is not None else ""
        return Finding("error", failure) if failure else None

    def _start(self, notification: PeerJoined | PeerResult, share: Sequence[int]) -> Future[Finding | None] | None:
        peer = notification.peer
        borrows = self._gpus.borrows_gpus(peer.worker)
        if not (borrows or self._gpus.has_gpus(peer.worker)):
            return None
        if isinstance(notification, PeerJoined):
            return None if borrows else self._run_in_background(lambda: self._read_memory(peer))
        result = notification.result
        failure = CAUGHT if CAUGHT_ERROR in result.metrics else result.failure
        if failure is None or failure.cause not in PROBED_CAUSES or not self._gpus.is_connected(peer):
            return None
        if failure.cause is Cause.DEVICE_ERROR and classify_device_error(failure.message) == "hardware" and not borrows:
            return None
        location = self._gpus.locate(peer.worker, share)
        now_s = time.monotonic()
        known = self._probes.get(location, {}).items()
        probes = {kind: probe for kind, probe in known if now_s < probe.started_s + VALID_S or not probe.finding.done()}
        self._probes[location] = probes
        kind = _name_kind(failure)
        if not kind or kind not in probes:
            running = next((probe for probe in probes.values() if not probe.finding.done()), None)
            probes[kind] = running or _Probe(now_s, self._run_in_background(lambda: self._probe_after_pause(location)))
        return probes[kind].finding

    def _read_memory(self, peer: Peer) -> Finding | None:
        assert self._launcher is not None
        return _interpret(self._launcher.probe(peer.worker, memory_only=True))

    def _probe_after_pause(self, location: Location) -> Finding | None:
        if self._closed.wait(max(0.0, self._ended_s.get(location, -inf) + PAUSE_S - time.monotonic())):
            return None
        finding = self.probe(location)
        self._ended_s[location] = time.monotonic()
        return finding

    def _run_in_background(self, find: Callable[[], Finding | None]) -> Future[Finding | None]:
        future = Future[Finding | None]()

        def run() -> None:
            finding = None
            try:
                finding = find()
            finally:
                future.set_result(finding)
                self._wake()

        Thread(target=run, name="GPU probe", daemon=True).start()
        return future


def _must_follow(held: _Held, earlier: _Held) -> bool:
    are_results = isinstance(held.notification, PeerResult) and isinstance(earlier.notification, PeerResult)
    return are_results or held.notification.peer is earlier.notification.peer


def _interpret(result: ProbeResult) -> Finding | None:
    if result.check.failure:
        return Finding("probe", result.check.failure)
    if gpus := ",".join(result.occupied):
        return Finding("occupied", f"another process fills the memory of GPU {gpus}", gpus)
    return None


def _name_kind(failure: Failure) -> str:
    """Return a text that is equal for exceptions which differ only in numbers and details; "" if none is named."""
    if failure is CAUGHT:
        return failure.message
    errors = ERROR_LINE.findall(f"{failure.message}\n{failure.traceback}")
    return "\n".join(sorted({re.sub(r"[\d.]+", "", error)[:KIND_CHARS] for error in errors}))
