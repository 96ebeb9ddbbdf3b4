"""A launcher that runs members in Ray actors. Ray places and monitors them, but carries none of their work."""

from __future__ import annotations

import math
import os
import signal
import sys
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence, Set
from concurrent import futures
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import cache, partial
from itertools import accumulate
from pathlib import Path
from secrets import token_hex
from threading import Event, Lock, Thread
from typing import Any, TypeAlias

import ray
import structlog

from ripieno._shared.warning_kinds import Warn
from ripieno.cluster.forkserver import ForkServer
from ripieno.cluster.gpu_probe import ProbeResult
from ripieno.cluster.gpu_visibility import NO_GPUS, hides_unreserved_gpus
from ripieno.cluster.launchers.cluster_state import parse_resources
from ripieno.cluster.launchers.confined_members import ConfinedRun
from ripieno.cluster.launchers.launcher_interface import (
    DRAIN_SIGNAL,
    Member,
    ResourceRequest,
    RestartPolicy,
    Watcher,
    describe_exit,
)
from ripieno.cluster.launchers.memory_kill_reports import MemoryKillReports, is_killed_by_ray
from ripieno.cluster.launchers.node_labels import NODE_ID, exclude_values, matches_labels
from ripieno.cluster.launchers.node_liveness import Node, is_node_reachable
from ripieno.cluster.launchers.ray_actor import get_actor_class, wait_for_checks
from ripieno.cluster.launchers.ray_connection import connect_to_ray
from ripieno.cluster.launchers.ray_queries import list_draining_nodes, read_cluster
from ripieno.cluster.launchers.ray_reservations_and_actors import (
    PLACEMENT_WAIT_S,
    Allocation,
    Launch,
    Placement,
    Quarantine,
    Reservation,
    Unreserved,
)
from ripieno.cluster.launchers.usage_sampling import UsageSampler
from ripieno.cluster.node_memory.kill_reasons import KILLED_BY_RAY
from ripieno.cluster.runtime_environment import ENGINE_VARIABLE, PRIVATE_RAY_ENV, RunEnvironment

READY_S = 60.0
"""Default timeout for the resources of all required members to become free."""

POLL_S = 0.5
"""Polling interval of the monitor thread."""

DRAIN_POLL_S = 2.0
"""Interval between queries for draining nodes."""

DRAIN_SAVE_S = 20.0
"""Longest wait for a snapshot before members leave a draining node. The shortest spot notice is 30 s."""

PREEMPT_AFTER_S = 2.0
"""Time that required members wait for capacity after losing a node, before an optional member is preempted."""

CLOSE_S = 2.0
"""Time that members get to exit before they are killed."""

OUTPUT_S = 5.0
"""Further time for the actors of killed members to deliver their last output. Actors run at a low priority."""

GRANT_S = 0.05
"""Time in which a Ray on this machine grants free resources."""

MEMBERS_PER_ACTOR = 50
"""Members per shared actor. Each occupies one actor thread, and a second one while it is being killed."""

ChoosePlace: TypeAlias = Callable[[Allocation, Sequence[Node]], None]
"""Given a member and the nodes that it was on, sets its `next_reservation`, unless it must restart in place."""

log = structlog.get_logger(__name__)

_prestarted: list[Any] = []  # shared actors that no launcher has taken yet


@contextmanager
def prestart_shared_actor() -> Iterator[None]:
    """Start the actor that the first members on a private instance will share.

    Ray would not wait for a prestarted process that is still importing, but start a second one.
    """
    _prestarted.append(_start_shared_actor())
    try:
        yield
    finally:
        _prestarted.clear()


def _start_shared_actor() -> Any:
    return get_actor_class().options(num_cpus=0, max_concurrency=2 * MEMBERS_PER_ACTOR).remote()


class RayLauncher:
    """Launcher that starts members on a Ray cluster.

    Required members are gang-scheduled in one placement group. Each optional member has its own group, which may wait
    for new nodes. A group is released with its last member.

    A killed member is noticed within 0.02 s, a dead node when Ray reports it. Its members restart elsewhere, one by one
    if they do not fit together. Members on a draining node (`ray drain-node`, a spot notice) move as soon as another
    node has capacity. Optional members are preempted for required ones. Ray kills all members when this process exits.

    Args:
        address: host:port or "auto". None starts a private instance with as many logical CPUs as the first members
            need; members then share actors (see `can_share_actor`).
        fork_server: The fork server to use on each host. None starts one without preloaded modules.
        code: By folder that members import from, its ZIP file or the reason why it was not packed.
        waits: Given the seconds waited so far, returns whether to keep waiting for resources.
        placement: Strategy for required members. Under strict_pack they move together, and only after losing their
            node.

    Attributes:
        path, confined: For a launcher that serves a confined process: that process's `sys.path`, and its run.

    Raises:
        NoCluster, CannotFit, ClusterBusy: From `set_members`. None of the new members is started.
        EngineUnreachable: From `set_members`, for a required member. Close the launcher then.
    """

    def __init__(
        self,
        address: str | None = None,
        fork_server: ForkServer | None = None,
        code: Mapping[str, bytes | str] = {},
        waits: Callable[[float], bool] = lambda waited_s: waited_s < READY_S,
        placement: Placement = "pack",
    ) -> None:
        self._address, self._code, self._waits = address, code, waits
        self._fork_server = fork_server or ForkServer.new()
        self._placement, self._can_move = placement, address is not None and placement != "strict_pack"
        self.path: Sequence[str] | None = None
        self.confined: ConfinedRun | None = None
        self._code_refs: Mapping[str, Any] = {}  # object references to `code`
        self._shared: list[Any] = []  # shared actors
        self._autoscaler = ""
        self._closing = Event()
        self._stack = ExitStack()
        self._lock = Lock()  # guards the fields below, except for single reads
        self._allocations: dict[str, Allocation] = {}  # all wanted members, by name
        self._running: dict[Any, Launch] = {}  # by the object reference of the `run` call
        self._nodes: dict[str, Sequence[Node]] = {}  # last nodes of members that have exited
        self._restarts: list[tuple[float, Allocation]] = []  # scheduled restarts
        self._awaited: list[Launch] = []  # required members not yet known to be up
        self._starved_since_s: float | None = None  # since when required members have lacked a node
        self._draining: Set[str] = set()  # ids of draining nodes
        self._noticed = set[str]()  # ids of launches whose drain has been reported
        self._may_leave: Callable[[], bool] = lambda: True
        self._slow = set[str]()  # members to move off their node
        self._unreported = set[str]()  # ids of launches that see no GPUs, until their nodes are known
        self._killed = set[str]()  # ids of launches that `end` killed
        self._memory_kills = MemoryKillReports()
        self._moves = deque[Callable[[Watcher], None]]()  # requested by other threads, without the lock
        self._retirements = Counter[str]()  # by member
        self._quarantined: dict[tuple[str, int], Quarantine] = {}  # by member and the number of its retirement
        self._reinstated = set[tuple[str, int]]()  # likewise
        self._thread: Thread | None = None

    def set_members(self, members: Sequence[Member], watcher: Watcher) -> None:
        if self._thread is None:
            cpus = sum(member.needs.cpu for member in members)
            self._stack.enter_context(connect_to_ray(self._address, cpus=math.ceil(cpus)))
            self._autoscaler = read_cluster(self._address).autoscaler if self._address else ""
            self._code_refs = {**self._code_refs, **{folder: ray.put(files) for folder, files in self._code.items()}}
            self._code = {}  # up to 100 MB, which Ray can spill to disk
        self._remove_members(self._allocations.keys() - {member.name for member in members})
        added = [member for member in members if member.name not in self._allocations]
        allocations = self._allocate([member for member in added if not member.borrows])
        allocations += [
            Allocation(member, Unreserved(get_actor_class(), [member.needs]), 0) for member in added if member.borrows
        ]
        with self._lock:
            self._allocations.update((allocation.member.name, allocation) for allocation in allocations)
            checks = [(allocation.member, self._run(allocation)) for allocation in allocations]
        self._await_checks({member.name: check for member, check in checks if member.needed and check is not None})
        _reenter_working_directory()
        if self._thread is None:
            self._thread = Thread(target=self._watch, args=(watcher,), name="launcher", daemon=True)
            self._thread.start()

    def end(self, member: str) -> None:
        for launch in self._find_launches(member):
            self._killed.add(launch.id)
            launch.kill()

    def avoid_node(self, member: str) -> None:
        self._slow.add(member)

    def retire(self, member: str) -> None:
        retirement = self._retirements[member]
        self._retirements[member] += 1
        self._request_move(member, partial(self._leave_gpus, retirement))

    def reinstate(self, member: str, retirement: int) -> None:
        self._reinstated.add((member, retirement))

    def can_replace(self, member: str, ahead_of: Collection[str] = ()) -> bool:
        allocations = self._allocations.copy()
        allocation = allocations.get(member)
        if allocation is None or not allocation.member.needs.gpu:
            return False
        if self._address is not None and not self._can_move and len(allocations) > 1:
            return False
        if self._autoscaler:
            return True
        users = [name for name, other in allocations.items() if other.member.needs.gpu and name not in ahead_of]
        retired = self._retirements.total() - len(self._reinstated)
        places = sum(_count_places(self._get_replacement_needs(allocation.member)))
        return places // allocation.member.hosts > len(users) + retired

    def relocate(self, member: str) -> bool:
        allocation = self._allocations.get(member)
        if allocation is None or not self._can_move or allocation.member.borrows:
            return False
        if sum(places > 0 for places in _count_places(allocation.member.needs)) < 2:
            return False
        self._request_move(member, self._leave_node)
        return True

    def probe(self, member: str, share: Sequence[int] = (), *, memory_only: bool = False) -> ProbeResult:
        launches = self._find_launches(member)
        if not launches or self._closing.is_set():
            return ProbeResult()
        return launches[0].probe(share, memory_only=memory_only)

    def get_node_id(self, member: str) -> str:
        ids = {node.id for launch in self._find_launches(member) for node in launch.get_nodes()}
        return ids.pop() if len(ids) == 1 else ""

    def is_node_lost(self, member: str) -> bool:
        present = [launch.get_nodes() for launch in self._find_launches(member)]
        nodes = next(filter(None, present), ()) or self._nodes.get(member, ())
        return any(node.id in self._draining or not is_node_reachable(node) for node in nodes)

    def close(self) -> None:
        self._closing.set()
        if self._thread is not None:
            self._thread.join(10 * POLL_S)
            if started := [call_ref for call_ref, launch in self._running.items() if launch.get_nodes()]:
                grace_s = max(launch.allocation.member.grace_s for launch in self._running.values())
                _, unfinished = ray.wait(started, num_returns=len(started), timeout=CLOSE_S + grace_s)
                self._kill_processes(unfinished)
            self._report_hidden_gpus()
            for launch in self._running.values():
                launch.kill()
            for actor in self._shared:
                ray.kill(actor)
            self._thread = None
        self._code_refs = {}
        self._stack.close()
        _reenter_working_directory()

    def _kill_processes(self, call_refs: Sequence[Any]) -> None:
        """Kill the processes of these launches, and wait for their actors, which hold what they have printed."""
        for launch in filter(None, map(self._running.get, call_refs)):
            launch.actors[0].send_signal.remote(launch.id, signal.SIGKILL)
        futures.wait([call_ref.future() for call_ref in call_refs], OUTPUT_S)

    def _await_checks(self, checks: Mapping[str, Any]) -> None:
        """Wait until these members' nodes have connected to the engine. Raises EngineUnreachable."""
        wait_for_checks([*checks.values()])

    def _remove_members(self, names: Set[str]) -> None:
        """Kill these members and release the resources reserved only for them."""
        with self._lock:
            removed = [self._allocations.pop(name) for name in names]
            self._restarts = [
                (due_s, allocation) for due_s, allocation in self._restarts if allocation.member.name not in names
            ]
            self._awaited = [launch for launch in self._awaited if launch.allocation.member.name not in names]
            for call_ref, launch in list(self._running.items()):
                if launch.allocation.member.name in names:
                    del self._running[call_ref]
                    if launch.shares_actor:
                        call_ref.future()  # Ray would print the unread error of the killed process
                    launch.kill()
            for allocation in removed:
                self._release_reservation(allocation)

    def _release_reservation(self, allocation: Allocation) -> None:
        """Release the reservations that no other member uses."""
        if allocation.next_reservation is not None:
            allocation.next_reservation.close()
        self._close_if_unused(allocation.reservation, allocation)

    def _close_if_unused(self, reservation: Reservation | Unreserved, leaving: Allocation | None = None) -> None:
        used = [other.reservation for other in self._allocations.values() if other is not leaving]
        used += [other.reservation for other in self._list_quarantines()]
        if reservation not in used:
            reservation.close()

    def _list_quarantines(self) -> list[Quarantine]:
        return [quarantine for key, quarantine in self._quarantined.items() if key not in self._reinstated]

    def _allocate(self, members: Sequence[Member]) -> list[Allocation]:
        """Reserve resources for new members, and wait for those of the required ones. Raises ClusterError."""
        gang = self._reserve_gang([member for member in members if member.needed])
        optional = (member for member in members if not member.needed)
        return gang + [Allocation(member, self._reserve(_list_host_needs(member)), 0) for member in optional]

    def _reserve_gang(self, members: Sequence[Member]) -> list[Allocation]:
        """Reserve resources for all members together, waiting until they are free. Raises ClusterError."""
        if not members:
            return []
        needs = [need for member in members for need in _list_host_needs(member)]
        reservation = self._reserve(needs, self._placement)
        reservation.acquire(self._waits)
        bundles = accumulate((member.hosts for member in members), initial=0)
        return [Allocation(member, reservation, bundle) for member, bundle in zip(members, bundles, strict=False)]

    def _reserve(self, needs: Sequence[ResourceRequest], placement: Placement = "pack") -> Reservation:
        reservation = Reservation(needs, placement, self._autoscaler)
        self._stack.callback(reservation.close)
        return reservation

    def _run(self, allocation: Allocation) -> Any:
        """Start a member. Return the call that first checks its connection to the engine, or None."""
        member, path, id_ = allocation.member, list(self.path or sys.path), token_hex(8)
        has_no_gpus = not (member.needs.gpu or member.borrows)
        if hides_unreserved_gpus() and has_no_gpus and not NO_GPUS.items() <= member.environment.items():
            member = replace(member, environment={**member.environment, **NO_GPUS})
            self._unreported.add(id_)
        shared = (self._address is None or _uses_local_controller()) and can_share_actor(allocation)
        actors = (
            [self._get_shared_actor()]
            if shared
            else [self._start_actor(allocation, host) for host in range(member.hosts)]
        )
        first, *others = actors
        nodes = [actor.node.remote() for actor in actors]
        arguments = self._fork_server, member, path, self._code_refs
        options = {"confined": self.confined} if self.confined else {}
        peer_addresses = [actor.start_peer_host.remote(*arguments, **options) for actor in others]
        check = first.check_engine.remote(member.engine) if member.engine else None
        call_ref = first.run.remote(id_, *arguments, *peer_addresses, after=check, **options)
        self._running[call_ref] = launch = Launch(allocation, actors, nodes, time.monotonic(), id_, shared)
        if member.needed:
            self._awaited.append(launch)
        return check

    def _start_actor(self, allocation: Allocation, host: int) -> Any:
        actor = allocation.reservation.start(get_actor_class(), allocation.member.needs, allocation.bundle + host)
        if self._address is not None and (environment := RunEnvironment.get_active()).key:  # else it is inherited
            actor.activate.remote(environment)
        return actor

    def _get_shared_actor(self) -> Any:
        """Return a shared actor with a free thread, creating one if necessary."""
        used = Counter(id(launch.actors[0]) for launch in self._running.values())
        free = next((actor for actor in self._shared if used[id(actor)] < MEMBERS_PER_ACTOR), None)
        if free is None:
            try:
                free = _prestarted.pop()
            except IndexError:
                free = _start_shared_actor()
            self._shared.append(free)
        return free

    def _find_launches(self, member: str) -> list[Launch]:
        """Return the member's current launch, as a list of at most one."""
        return [launch for launch in list(self._running.values()) if launch.allocation.member.name == member]

    def _watch(self, watcher: Watcher) -> None:
        polled_s = -math.inf
        sampler = UsageSampler()
        while not self._closing.is_set():
            _reenter_working_directory()
            if self._address is not None and time.monotonic() >= polled_s + DRAIN_POLL_S:
                self._draining, polled_s = list_draining_nodes(ray.get_runtime_context().gcs_address), time.monotonic()
            if self._running:
                ended, _ = ray.wait([*self._running, *self._memory_kills.list_calls()], num_returns=1, timeout=POLL_S)
            else:
                ended = []
                self._closing.wait(POLL_S)
            with self._lock:
                self._report_hidden_gpus()
                while self._moves:
                    self._moves.popleft()(watcher)
                self._reuse_reinstated_gpus()
                self._report_memory_kills(watcher)
                for call_ref in ended:
                    if call_ref in self._running and not self._closing.is_set():
                        self._handle_exit(call_ref, watcher)
                self._rebalance(watcher)
                self._run_due()
            if record_usage := getattr(watcher, "record_usage", None):
                samples, covered_s = sampler.poll(list(self._running.values()))
                if samples:
                    record_usage(samples, covered_s)

    def _report_memory_kills(self, watcher: Watcher) -> None:
        """Report the members that their nodes have stopped, before their connections break for no known reason."""
        for launch in self._memory_kills.poll(self._running.values()):
            watcher.died(launch.allocation.member.name, self._memory_kills.reasons[launch.id])
            launch.actors[0].send_signal.remote(launch.id, int(signal.SIGKILL))

    def _report_hidden_gpus(self) -> None:
        """Warn if a run that reserved no GPU has started on a node with GPUs."""
        if not self._unreported or any(other.member.needs.gpu for other in self._allocations.values()):
            return
        started_on = set[str]()
        for launch in self._running.values():
            if launch.id in self._unreported and (nodes := launch.get_nodes()):
                self._unreported.remove(launch.id)
                started_on.update(node.id for node in nodes)
        if started_on and any(node["NodeID"] in started_on and node["Resources"].get("GPU") for node in ray.nodes()):
            _warn_of_hidden_gpus()

    def _rebalance(self, watcher: Watcher) -> None:
        """Move the members that should not stay where they are."""
        self._move_draining_members(watcher)
        self._move_slow_members(watcher)
        self._place_stranded_members()
        self._preempt_optional_member(watcher)

    def _run_due(self) -> None:
        now_s = time.monotonic()
        for due_s, allocation in list(self._restarts):
            if due_s <= now_s and (allocation.member.needed or self._starved_since_s is None):
                self._restarts.remove((due_s, allocation))
                name = allocation.member.name
                if allocation.reservation.closed:
                    allocation.reservation, allocation.bundle = self._reserve(_list_host_needs(allocation.member)), 0
                elif allocation.restarts.repeated and self._try_reserve_elsewhere(
                    allocation, self._nodes.get(name, ()), "died repeatedly"
                ):
                    self._switch_reservation(allocation)
                self._run(allocation)

    def _move_slow_members(self, watcher: Watcher) -> None:
        """Move slow members to another node that has capacity now, each at most once."""
        slow, self._slow = self._slow, set()
        for call_ref, launch in list(self._running.items()):
            allocation, nodes = launch.allocation, launch.get_nodes()
            if allocation.member.name not in slow or allocation.was_slow or allocation.next_reservation is not None:
                continue
            if self._try_reserve_elsewhere(allocation, nodes, "is slow"):
                allocation.was_slow = True
                self._relocate(call_ref, "moved off a slow node", watcher)

    def _try_reserve_elsewhere(self, allocation: Allocation, nodes: Sequence[Node], reason: str) -> bool:
        """Try to reserve resources for a member outside `nodes`, and return whether that succeeded."""
        if not self._can_move or not nodes or allocation.member.borrows:
            return False
        other_nodes = {NODE_ID: exclude_values(node.id for node in nodes)}
        reservation = self._reserve(
            [need._replace(labels={**need.labels, **other_nodes}) for need in _list_host_needs(allocation.member)]
        )
        if not reservation.wait(PLACEMENT_WAIT_S):
            reservation.close()
            return False
        Warn.RECOVERED.emit(
            "member_moved", member=allocation.member.name, because=f"the member {reason} on node {_format_nodes(nodes)}"
        )
        allocation.next_reservation = reservation
        return True

    def _handle_exit(self, call_ref: Any, watcher: Watcher) -> None:
        launch = self._running[call_ref]
        allocation, name, nodes = launch.allocation, launch.allocation.member.name, launch.get_nodes()
        if nodes:
            self._nodes[name] = nodes  # first, because another thread may be calling `is_node_lost`
        del self._running[call_ref]
        launch.kill()  # the other actors may still be running
        error = _get_exception(call_ref)
        if isinstance(error, ray.exceptions.RayActorError | ray.exceptions.OutOfMemoryError):
            self._shared = [actor for actor in self._shared if actor is not launch.actors[0]]
        reason = "was killed by the engine" if error and launch.id in self._killed else _describe_exception(error)
        reason = self._memory_kills.reasons.pop(launch.id, reason)
        if not reason:
            return
        if lost := [node for node in nodes if not is_node_reachable(node)]:
            reason, allocation.restarts = (
                f"lost its node {_format_nodes(lost)}",
                RestartPolicy(allocation.member.restarts),
            )
        elif launch.id in self._noticed:
            reason, allocation.restarts = "moved off a draining node", RestartPolicy(allocation.member.restarts)
        if allocation.next_reservation is not None:
            self._switch_reservation(allocation)
        watcher.died(name, reason)
        pause_s = allocation.restarts.record_death(time.monotonic() - launch.started_s)
        if pause_s is None:
            log.error("member_given_up", member=name, reason=reason)
        else:
            Warn.RECOVERED.emit("member_restarted", member=name, reason=reason)
            self._restarts.append((time.monotonic() + pause_s, allocation))

    def _request_move(self, member: str, choose_place: ChoosePlace) -> None:
        launches = self._find_launches(member)
        self._moves.append(partial(self._move, member, choose_place))
        for launch in launches:
            launch.kill()

    def _move(self, name: str, choose_place: ChoosePlace, watcher: Watcher) -> None:
        """Restart a member in the chosen place. This does not count against its restarts."""
        if (allocation := self._allocations.get(name)) is None:
            return
        self._restart_now(allocation)
        watcher.died(name, "was killed by the engine")
        choose_place(allocation, self._nodes.get(name, ()))
        if allocation.next_reservation is not None:
            self._switch_reservation(allocation)

    def _restart_now(self, allocation: Allocation) -> None:
        """Kill a member's launch, if it has one, and have `_run_due` start the next."""
        for call_ref, launch in list(self._running.items()):
            if launch.allocation is allocation:
                self._nodes[allocation.member.name] = launch.get_nodes()
                del self._running[call_ref]
                launch.kill()
        self._awaited = [launch for launch in self._awaited if launch.allocation is not allocation]
        self._restarts = [(due_s, other) for due_s, other in self._restarts if other is not allocation]
        self._restarts.append((time.monotonic(), allocation))

    def _leave_node(self, allocation: Allocation, nodes: Sequence[Node]) -> None:
        """Choose the place of a relocated member."""
        if allocation.next_reservation is None:
            self._try_reserve_elsewhere(allocation, nodes, "failed")

    def _leave_gpus(self, retirement: int, allocation: Allocation, nodes: Sequence[Node]) -> None:
        """Keep a retired member's resources reserved, and let it wait for others as an optional member."""
        member = allocation.member
        self._quarantined[member.name, retirement] = Quarantine(allocation.reservation, allocation.bundle, nodes)
        allocation.member = replace(member, needed=False, needs=self._get_replacement_needs(member))
        allocation.restarts = RestartPolicy(member.restarts)
        if allocation.next_reservation is None:
            self._reserve_replacement(allocation)

    def _reserve_replacement(self, allocation: Allocation) -> None:
        """Choose the place of a retired member: a node without retired GPUs if one has capacity now, or else any."""
        suspects = {node for other in self._list_quarantines() for node in other.nodes}
        if not self._try_reserve_elsewhere(allocation, sorted(suspects), "avoids retired GPUs"):
            allocation.next_reservation = self._reserve(_list_host_needs(allocation.member))

    def _get_replacement_needs(self, member: Member) -> ResourceRequest:
        if self._address is None and member.needs.gpu:  # a private instance has no spare logical CPUs
            return member.needs._replace(cpu=0)
        return member.needs

    def _reuse_reinstated_gpus(self) -> None:
        """Give reinstated GPUs to retired members that still wait, or else release them with their group."""
        for key, quarantine in list(self._quarantined.items()):
            if key not in self._reinstated:
                continue
            retired = (other for name, other in self._allocations.items() if name in self._retirements)
            if quarantine.reservation.closed:
                del self._quarantined[key]
            elif allocation := next((other for other in retired if other.reservation.is_pending()), None):
                self._restart_now(allocation)
                self._switch_reservation(allocation)
                allocation.reservation = quarantine.reservation
                allocation.bundle = quarantine.bundle
                del self._quarantined[key]
            else:
                self._close_if_unused(quarantine.reservation)

    def _move_draining_members(self, watcher: Watcher) -> None:
        """Move members off draining nodes, each once the run is saved and another node has capacity."""
        for call_ref, launch in list(self._running.items()) if self._draining else ():
            allocation = launch.allocation
            if not self._is_draining(launch) or allocation.member.borrows:
                continue
            if launch.id not in self._noticed:
                self._report_drain(launch, watcher)
            if allocation.member.evictable:  # repeated, because its process may not have existed yet
                launch.actors[0].send_signal.remote(launch.id, int(DRAIN_SIGNAL))
            if not self._can_move:
                continue
            if allocation.next_reservation is None:
                allocation.next_reservation = self._reserve(_list_host_needs(allocation.member))
            elif not (allocation.member.evictable or allocation.next_reservation.is_pending()) and self._may_leave():
                self._relocate(call_ref, "moved off a draining node", watcher)

    def _report_drain(self, launch: Launch, watcher: Watcher) -> None:
        Warn.RECOVERED.emit(
            "node_draining", member=launch.allocation.member.name, node=_format_nodes(launch.get_nodes())
        )
        self._noticed.add(launch.id)
        if launch.allocation.member.evictable and not launch.allocation.member.independent:
            for other in (other for other in self._running.values() if not self._is_draining(other)):
                other.actors[0].send_signal.remote(other.id, int(signal.SIGTERM))
        elif prepare := getattr(watcher, "prepare_drain", None):
            is_saved, until_s = prepare(), time.monotonic() + DRAIN_SAVE_S
            self._may_leave = lambda: is_saved() or time.monotonic() >= until_s

    def _is_draining(self, launch: Launch) -> bool:
        return not self._draining.isdisjoint(node.id for node in launch.get_nodes())

    def _place_stranded_members(self) -> None:
        """Place required members one by one if they lost their node and do not fit elsewhere together."""
        for call_ref, launch in list(self._running.items()) if self._can_move else ():
            allocation = launch.allocation
            hosts = allocation.member.hosts
            if allocation.reservation.bundles == hosts or time.monotonic() - launch.started_s < PREEMPT_AFTER_S:
                continue
            if launch.get_nodes() or allocation.reservation.is_placed(
                range(allocation.bundle, allocation.bundle + hosts)
            ):
                if allocation.stranded and allocation.next_reservation is not None:
                    allocation.next_reservation.close()
                    allocation.next_reservation = None
                allocation.stranded = False
            elif allocation.next_reservation is None:
                allocation.next_reservation, allocation.stranded = (
                    Unreserved(get_actor_class(), _list_host_needs(allocation.member)),
                    True,
                )
                self._stack.callback(allocation.next_reservation.close)
            elif not allocation.next_reservation.is_pending():
                Warn.RECOVERED.emit(
                    "member_moved",
                    member=allocation.member.name,
                    because="its Ray placement group does not fit on the current nodes, so Ripieno "
                    "restarts it in a new group; no action is needed",
                )
                del self._running[call_ref]
                self._awaited = [other for other in self._awaited if other is not launch]
                launch.kill()
                self._switch_reservation(allocation)
                self._run(allocation)

    def _preempt_optional_member(self, watcher: Watcher) -> None:
        """Preempt one optional member every PREEMPT_AFTER_S while required members lack a node."""
        self._awaited = [launch for launch in self._awaited if not launch.get_nodes()]
        needed = {launch.allocation.reservation for launch in self._awaited}
        needed |= {
            allocation.next_reservation
            for allocation in self._allocations.values()
            if allocation.next_reservation and allocation.member.needed
        }
        if not any(reservation.is_pending() for reservation in needed):
            self._starved_since_s = None
            return
        now_s = time.monotonic()
        self._starved_since_s = self._starved_since_s or now_s
        lost = [launch.allocation.member.needs for launch in self._awaited]
        others = [
            call_ref
            for call_ref, launch in self._running.items()
            # Preempting a healthy member to restart an identical one would gain nothing.
            if self._is_preemptible(launch)
            and (self._draining or not lost or lost != [launch.allocation.member.needs] * len(lost))
        ]
        if others and now_s - self._starved_since_s >= PREEMPT_AFTER_S:
            self._starved_since_s = now_s
            self._relocate(
                others[-1],
                "was preempted so that another process of this run, such as a required worker, can use its "
                "resources; no action is needed",
                watcher,
            )

    def _is_preemptible(self, launch: Launch) -> bool:
        member = launch.allocation.member
        return not (member.needed or member.borrows) and bool(launch.get_nodes()) and not self._is_draining(launch)

    def _relocate(self, call_ref: Any, reason: str, watcher: Watcher) -> None:
        """Kill a member and schedule its restart wherever there is capacity."""
        launch = self._running.pop(call_ref)
        allocation, name = launch.allocation, launch.allocation.member.name
        self._nodes[name] = launch.get_nodes()
        launch.kill()
        self._switch_reservation(allocation)
        watcher.died(name, reason)
        self._restarts.append((time.monotonic(), allocation))

    def _switch_reservation(self, allocation: Allocation) -> None:
        """Release a member's reservation and switch to `allocation.next_reservation`."""
        reservation, allocation.next_reservation, allocation.stranded = allocation.next_reservation, None, False
        self._release_reservation(allocation)
        if reservation is not None:
            allocation.reservation, allocation.bundle = reservation, 0


def _uses_local_controller() -> bool:
    """Return whether this is an engine on a controller's private Ray instance, with that controller's environment."""
    return ENGINE_VARIABLE in os.environ and PRIVATE_RAY_ENV in os.environ and not RunEnvironment.get_active().key


def can_share_actor(allocation: Allocation) -> bool:
    """Return whether a member can use a shared actor, which saves 130 MB and one second.

    Members that need GPUs or still wait for resources get their own actor, since Ray schedules per actor.
    """
    member, reservation = allocation.member, allocation.reservation
    if member.hosts > 1 or member.needs.gpu:
        return False
    deadline_s = time.monotonic() + GRANT_S
    while not member.needed and reservation.is_pending():  # Ray's own wait takes whole seconds
        if time.monotonic() >= deadline_s:
            return False
        time.sleep(GRANT_S / 10)
    return True


def _reenter_working_directory() -> None:
    """Follow a Ray job's working directory, which each further node on this machine deletes and unpacks again."""
    with suppress(OSError):
        if not Path().stat().st_nlink:
            os.chdir(str(Path("/proc/self/cwd").readlink()).removesuffix(" (deleted)"))


def _list_host_needs(member: Member) -> Sequence[ResourceRequest]:
    """Return the resources for each of the member's hosts."""
    return [member.needs] * member.hosts


@cache
def _warn_of_hidden_gpus() -> None:
    Warn.SLOWER.emit(
        "gpus_hidden",
        message="this run reserved no GPU, so it cannot see those of its node",
        so="to use them, submit a command with --gpus N, or set resources.per_worker.gpu",
    )


def _count_places(needs: ResourceRequest) -> list[int]:
    """Return, for each node with the required labels, how many such processes it could hold if it were empty."""
    nodes = (node for node in ray.nodes() if node["Alive"] and matches_labels(node["Labels"], needs.labels))
    return [needs.count_places(parse_resources(node["Resources"])) for node in nodes]


def _format_nodes(nodes: Sequence[Node]) -> str:
    return " and ".join(map(str, nodes))


def _get_exception(call_ref: Any) -> Exception | None:
    """Return the exception of a finished call, or None if it returned."""
    try:
        ray.get(call_ref)
    except ray.exceptions.RayError as error:
        cause: Exception = error.cause if isinstance(error, ray.exceptions.RayTaskError) else error
        return cause
    return None


def _describe_exception(error: Exception | None) -> str:
    """Describe the exception in one line, or return "" if there is none."""
    if is_killed_by_ray(error):
        return KILLED_BY_RAY
    if isinstance(error, ray.exceptions.RayError):  # also from another host of the member
        return f"ended: {' '.join(str(error).split())}"
    return "" if error is None else describe_exit(error)
