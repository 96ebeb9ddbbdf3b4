"""The GPUs that a run has stopped using, and the record of attempts from which a controller judges nodes."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple, TypeAlias

import structlog

from ripieno._shared.warning_kinds import Warn
from ripieno.cluster.launchers import Launcher, Member
from ripieno.cluster.text_sanitizing import MAX_REASON_CHARS, sanitize_text
from ripieno.cluster.worker_connections import Peer
from ripieno.orchestrator.engine.core.messages import GPUS, HOST, Cause, Failure

MAX_ATTEMPTS = 1000

MAX_HARDWARE_FAULTS = 10
"""Free retries of one piece of work on GPUs that seem faulty. A fault can hit all eight GPUs of a node."""

Outcome: TypeAlias = Literal["hardware", "probe", "occupied", "device", "error", "start", "success"]

log = structlog.get_logger(__name__)


class Attempt(NamedTuple):
    """An attempt that says something about its node.

    Attributes:
        outcome: "hardware" is a clear hardware error or a failed audit, "device" a GPU error that code can cause too,
            "error" another failure of a command, and "start" a worker that did not start. "success" is one that did.
            "probe" and "occupied" are those of a `Finding`.
        work: Names the same work across retries, such as "command" or "trial 7".
        node_id: Ray's ID of the node, or "" if it is unknown.
        gpus: The GPUs' ids on that node, such as "0,1".
    """

    outcome: Outcome
    work: str
    node_id: str
    gpus: str
    message: str


class Finding(NamedTuple):
    """A fault of a worker's GPUs that a check has found.

    Attributes:
        outcome: "probe" if the GPU probe failed, "occupied" if a foreign process fills their memory, and "error" if
            the operator's check failed, which the controller knows already.
        gpus: The GPUs concerned, or "" for all.
    """

    outcome: Outcome
    message: str
    gpus: str = ""

    def explain(self, failure: Failure) -> Failure:
        return failure._replace(cause=Cause.DEVICE_ERROR, message=f"{failure.message}; {self.message}")


class Location(NamedTuple):
    """The place of an attempt. `share` has indexes into the worker's GPUs, if the attempt used only those."""

    worker: str
    host: str
    node_id: str
    gpus: str
    share: tuple[int, ...] = ()

    def __str__(self) -> str:
        return f"GPU {self.gpus} of {self.host}" if self.gpus else self.host

    @property
    def device(self) -> tuple[str, str, str]:
        """A key that is equal for workers on the same GPUs."""
        return self.host, self.node_id, self.gpus or self.worker


class Retirement(NamedTuple):
    """Retired GPUs. `number` is for `Launcher.reinstate`; it is None if the worker goes on with its other GPUs."""

    location: Location
    number: int | None


class GpuRetirement:
    """Takes GPUs out of a run and gives them back. Use it on the engine's thread.

    Args:
        peers: A live view of the connected workers.

    Attributes:
        members: The launched workers, by name.
        attempts: The latest attempts. Another thread may take them with `popleft`.
    """

    def __init__(self, launcher: Launcher | None, peers: Mapping[str, Peer]) -> None:
        self._launcher = launcher
        self._peers = peers
        self._retirements: list[Retirement] = []
        self._counts = Counter[str]()  # calls of `Launcher.retire`, by worker
        self._waiting = set[str]()  # workers that wait for another GPU
        self.members: Mapping[str, Member] = {}
        self.attempts = deque[Attempt](maxlen=MAX_ATTEMPTS)

    def note_join(self, worker: str) -> None:
        self._waiting.discard(worker)

    def is_connected(self, peer: Peer) -> bool:
        return self._peers.get(peer.worker) is peer

    def has_gpus(self, worker: str) -> bool:
        member = self.members.get(worker)
        return member is not None and member.needs.gpu > 0

    def borrows_gpus(self, worker: str) -> bool:
        """Return whether a worker uses a script's GPUs, which only that script's own run can retire."""
        member = self.members.get(worker)
        return member is not None and member.borrowed_gpu > 0

    def locate(self, worker: str, share: Sequence[int] = ()) -> Location:
        """Return the location of a connected worker, or of some of its GPUs."""
        labels = self._peers[worker].labels
        gpus = labels.get(GPUS, "").split(",")
        if len(share) >= len(gpus):
            share = ()
        used = [gpus[index] for index in share] or gpus
        node_id = self._launcher.get_node_id(worker) if self._launcher else ""
        return Location(worker, labels.get(HOST, ""), node_id, ",".join(used), tuple(share))

    def record(self, outcome: Outcome, work: str, location: Location, message: str = "") -> None:
        message = sanitize_text(message, MAX_REASON_CHARS)
        self.attempts.append(Attempt(outcome, work, location.node_id, location.gpus, message))

    def record_finding(self, finding: Finding, work: str, location: Location) -> None:
        self.record(finding.outcome, work, location._replace(gpus=finding.gpus or location.gpus), finding.message)

    def leave_occupied(self, worker: str, finding: Finding) -> bool:
        """Retire a new worker's GPUs if it can get others, and return whether it can."""
        assert self._launcher is not None
        location = self.locate(worker)
        self.record_finding(finding, "start", location)
        if not self._launcher.can_replace(worker):
            Warn.SLOWER.emit("device_occupied", worker=worker, host=location.host, reason=finding.message)
            return False
        self.retire(location, finding.message)
        return True

    def can_retire(self, location: Location) -> bool:
        """Return whether work that any worker can take would still have a GPU without these."""
        if self._launcher is None:
            return False
        role = self._peers[location.worker].role
        for name, member in self.members.items():
            is_available = name in self._peers or (member.needed and name not in self._waiting)
            if is_available and name != location.worker and name.startswith(role):
                return True
        return self._has_other_share(location) or self._launcher.can_replace(location.worker, self._waiting)

    def retire(self, location: Location, reason: str) -> Retirement:
        """Stop using these GPUs. The worker is killed, unless it has enough others."""
        assert self._launcher is not None
        worker = location.worker
        reason = sanitize_text(reason, MAX_REASON_CHARS)
        log.error("device_retired", worker=worker, host=location.host, gpus=location.gpus, reason=reason)
        if self._has_other_share(location):
            retirement = Retirement(location, None)
        else:
            retirement = Retirement(location, self._counts[worker])
            self._counts[worker] += 1
            self._waiting.add(worker)
            self._launcher.retire(worker)
        self._retirements.append(retirement)
        return retirement

    def reinstate(self, retirement: Retirement, reason: str) -> None:
        assert self._launcher is not None
        location = retirement.location
        log.info("device_reinstated", host=location.host, gpus=location.gpus, reason=reason)
        self._retirements.remove(retirement)
        if retirement.number is not None:
            self._waiting.discard(location.worker)
            self._launcher.reinstate(location.worker, retirement.number)

    def list_retired_shares(self, worker: str) -> set[int]:
        """Return the indexes of the retired GPUs that a connected worker still has."""
        return {
            index
            for location, number in self._retirements
            if number is None and location.worker == worker and self.locate(worker, location.share) == location
            for index in location.share
        }

    def _has_other_share(self, location: Location) -> bool:
        if not location.share:
            return False
        count = len(self._peers[location.worker].labels[GPUS].split(","))
        unusable = self.list_retired_shares(location.worker).union(location.share)
        return count - len(unusable) >= len(location.share)
