"""The launcher interface, and members: the processes that a launcher manages."""

from __future__ import annotations

import signal
from collections.abc import Collection, Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol, runtime_checkable

from ripieno.cluster.forkserver import ChildEnded, ForkServerUnavailable
from ripieno.cluster.gpu_probe import ProbeResult
from ripieno.cluster.launchers.errors import EngineUnreachable
from ripieno.cluster.pickled_messages import accept_other_releases

GB = 1e9

RESTARTS = 5
"""Default limit on consecutive restarts. The count resets when a member has lived for HEALTHY_S."""

HEALTHY_S = 60.0
NODE_ANSWER_S = 0.25
SELF_EXIT_PREFIXES = ("ended with status", "crashed")
CRASH_SIGNALS = (signal.SIGABRT, signal.SIGFPE, signal.SIGILL, signal.SIGSEGV)
"""Signals that a process causes itself."""

DRAIN_SIGNAL = signal.SIGUSR1

BACKOFF_S = 0.2
"""Delay before the first restart. It doubles with each restart, up to RESTARTS times."""


class ResourceRequest(NamedTuple):
    """Resources that a process reserves.

    Attributes:
        gpu: May be a fraction below 1.
        labels: Node label selectors; see `suits`.
        memory_gb: Host memory. Its use is not limited until the node runs short; see `node_memory`.
    """

    cpu: float = 1.0
    gpu: float = 0.0
    labels: Mapping[str, str] = {}
    memory_gb: float = 0.0

    def __str__(self) -> str:
        parts = [(self.cpu, "CPU"), (self.gpu, "GPU")]
        text = [f"{amount:g} {kind}{'' if amount == 1 else 's'}" for amount, kind in parts if amount]
        return " and ".join([*text, *([f"{self.memory_gb:g} GB"] if self.memory_gb else [])]) or "none"

    @property
    def bundle(self) -> dict[str, float]:
        """The nonzero amounts, by Ray's names."""
        amounts = {"CPU": self.cpu, "GPU": self.gpu, "memory": int(self.memory_gb * GB)}
        return {name: amount for name, amount in amounts.items() if amount}

    def count_places(self, node: ResourceRequest) -> int:
        """Return how many such processes fit into a node's resources. Labels are not compared."""
        limits = [int(round(node.bundle.get(name, 0) / amount, 6)) for name, amount in self.bundle.items()]
        if 0 < self.gpu < 1:  # a fraction cannot span GPUs
            limits.append(int(node.gpu) * int(1 / self.gpu))
        return min(limits, default=1)


@accept_other_releases
@dataclass(frozen=True, slots=True)
class Member:
    """One managed process of a run, with its helper processes on other hosts.

    Attributes:
        entry: `module:function`, called with `argument`. The process exits when it returns.
        argument: May contain secrets; it is never put on a command line.
        needs: Resources on each host.
        environment: Variables set before any import.
        needed: Required from the start. Otherwise the member starts when resources become free.
        hosts: Number of hosts that the member spans.
        peer_entry: Entry point on every further host, with the same argument; see `peer_host_connections`. These
            processes start before the main one and exit with it.
        restarts: Limit on consecutive restarts. Use inf if its work items may be what kills it.
        engine: The host:port that it connects to, if any. On a cluster, it starts only on a node that can reach it.
        evictable: On a drain it is not killed, but gets DRAIN_SIGNAL and exits with an error when it is ready. The
            evictable members on other nodes get SIGTERM at the same time, unless it is `independent` of them.
        grace_s: Additional time to exit by itself when the launcher closes.
        defaults: Environment variables that apply only on hosts that do not set them.
        is_aggregator: It takes the aggregator's place in a controller's grant.
        borrows: It uses resources that another process has reserved on the node in `needs`, so it never moves.
        borrowed_gpu: The number of GPUs among those resources.
    """

    name: str
    entry: str
    argument: str
    needs: ResourceRequest = field(default=ResourceRequest())
    environment: Mapping[str, str] = field(default_factory=dict)
    needed: bool = True
    hosts: int = 1
    peer_entry: str = ""
    restarts: float = RESTARTS
    engine: str = ""
    evictable: bool = False
    independent: bool = False
    grace_s: float = 0.0
    defaults: Mapping[str, str] = field(default_factory=dict)
    is_aggregator: bool = False
    borrows: bool = False
    borrowed_gpu: float = 0.0


class Watcher(Protocol):
    """Receiver of a launcher's events. Called on the launcher's threads; must not block or raise.

    It may have a method `prepare_drain`, which is called when a member's node begins to drain. That returns a function
    which says whether the members' state has been saved, so that they can move. A method `record_usage` gets samples
    of the workers' hosts, and the seconds that they stand for. A method `record_start_timeout` gets a member that has
    not started, the IDs of its nodes, and the seconds waited.
    """

    def died(self, member: str, reason: str) -> None:
        """Report that a member exited unexpectedly. Called before it is restarted.

        A member that is ended for lack of memory is also reported just before its exit.

        Args:
            reason: A clause such as "killed by signal 9"; see `is_self_inflicted`.
        """


class Launcher(Protocol):
    """Owner of member processes. They exit on `close`, or with the process that created the launcher."""

    def set_members(self, members: Sequence[Member], watcher: Watcher) -> None:
        """Set the members that should be running. Always call it from one thread, with the same watcher.

        - Members that were already wanted are unchanged.
        - New required members start all together or not at all; optional ones start as resources become free.
        - A member that dies is reported and restarted up to `restarts` times, or without limit if its node was lost. A
        member whose entry point returns is not restarted.
        - Members that are no longer wanted are killed, and resources reserved only for them are released.
        """

    def end(self, member: str) -> None:
        """Kill a member's process, if it is running. The launcher treats this as a death. Thread-safe."""

    def avoid_node(self, member: str) -> None:
        """Move a slow member to another node that has capacity now, at most once. Thread-safe, non-blocking."""

    def retire(self, member: str) -> None:
        """Kill a member and stop using its GPUs. It restarts when other resources are free. Thread-safe."""

    def reinstate(self, member: str, retirement: int) -> None:
        """Use the GPUs again that a member left in its `retire` of this number, counted from 0. Thread-safe."""

    def can_replace(self, member: str, ahead_of: Collection[str] = ()) -> bool:
        """Return whether a member could get other GPUs if it were retired, perhaps after a wait. Thread-safe.

        Args:
            ahead_of: Retired members that have not restarted yet, and whose new GPUs count as free.
        """

    def relocate(self, member: str) -> bool:
        """Kill a member, and restart it on another node if one has capacity now, or else in place. Thread-safe.

        Returns:
            False if nothing was done, because no other node could ever take the member.
        """

    def probe(self, member: str, share: Sequence[int] = (), *, memory_only: bool = False) -> ProbeResult:
        """Probe a running member's GPUs, and wait for the result. Thread-safe.

        Args:
            share: Indexes into its GPUs, to probe only those.
            memory_only: Only find the occupied GPUs, which starts no process.
        """

    def get_node_id(self, member: str) -> str:
        """Return Ray's ID of a running member's node, or "" if it is unknown or there are several. Thread-safe."""

    def is_node_lost(self, member: str) -> bool:
        """Return whether the member's latest node is gone. Thread-safe; takes at most NODE_ANSWER_S."""

    def close(self) -> None:
        """Stop all members, including those that are starting. Takes at most a few seconds."""


@runtime_checkable
class GrantedLauncher(Launcher, Protocol):
    """A launcher whose members run on the nodes that a controller grants; see `GrantedRayLauncher`."""

    cut_off_nodes: list[str]

    def select_members(self, members: Sequence[Member], count: int, busy: Set[str] = frozenset()) -> Sequence[Member]:
        """Choose `count` members, preferring those whose place is in the announced grant, and then the busy ones."""


def describe_exit(end: BaseException) -> str:
    """Describe how a process died, as a clause."""
    if isinstance(end, ChildEnded) and end.status is not None and not end.error:
        return _describe_status(end.status)
    if isinstance(end, EngineUnreachable):
        return f"did not start, because {end}"
    return str(end) if isinstance(end, ChildEnded | ForkServerUnavailable) else f"ended with {end!r}"


def _describe_status(status: int) -> str:
    if -status in CRASH_SIGNALS:
        return f"crashed in native code ({signal.Signals(-status).name})"
    return (
        f"killed by signal {-status}"
        if status < 0
        else f"ended with status {status} without a Python exception, through os._exit or native code"
    )


def is_self_inflicted(reason: str) -> bool:
    """Return whether a reason from `describe_exit` means os._exit or a native crash, which any node would repeat."""
    return reason.startswith(SELF_EXIT_PREFIXES)


class RestartPolicy:
    """Restart policy with exponential backoff, for at most `limit` consecutive restarts."""

    def __init__(self, limit: float = RESTARTS) -> None:
        self._limit, self._used = limit, 0

    @property
    def repeated(self) -> bool:
        """True if the member died soon after starting at least twice in a row."""
        return self._used >= 2

    def record_death(self, uptime_s: float) -> float | None:
        """Count a death and return the delay before the restart, or None if the limit is reached."""
        if uptime_s >= HEALTHY_S:
            self._used = 0
        self._used += 1
        return BACKOFF_S * 2 ** (min(self._used, RESTARTS) - 1) if self._used <= self._limit else None
