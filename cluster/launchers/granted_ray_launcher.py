"""A Ray launcher whose members run on the nodes that a controller grants."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence, Set
from functools import partial
from math import inf
from typing import Any, NamedTuple

from ripieno.cluster.forkserver import ForkServer
from ripieno.cluster.launchers.errors import EngineUnreachable
from ripieno.cluster.launchers.launcher_interface import DRAIN_SIGNAL, Member, RestartPolicy, Watcher
from ripieno.cluster.launchers.node_grant import SILENCE_S, Grant, GrantChannel, Move, MoveCause, PendingStarts
from ripieno.cluster.launchers.node_labels import NODE_ID
from ripieno.cluster.launchers.node_liveness import Node
from ripieno.cluster.launchers.ray_actor import wait_for_checks
from ripieno.cluster.launchers.ray_launcher import RayLauncher
from ripieno.cluster.launchers.ray_reservations_and_actors import (
    Allocation,
    Launch,
    Placement,
    Quarantine,
    Reservation,
    Unreserved,
)

REFUSED_S = 20.0
"""Time after which a reservation on a granted node counts as refused, because another job has taken the place."""


class _Request(NamedTuple):
    """When a member asked to move, and under which grant."""

    at_s: float
    serial: int


class _Places:
    """The places of a grant that no member has claimed."""

    def __init__(self, grant: Grant) -> None:
        self._grant = grant
        self._left: dict[bool, Counter[str]] = {}  # for the aggregator, and for workers

    def _get_left(self, member: Member) -> Counter[str]:
        if member.is_aggregator not in self._left:
            nodes = [*self._grant.nodes] * max(1, self._grant.count_per_bundle(member.needs))
            granted = filter(None, [self._grant.aggregator_node]) if member.is_aggregator else nodes
            self._left[member.is_aggregator] = Counter(granted)
        return self._left[member.is_aggregator]

    def claim(self, member: Member, nodes: Sequence[str]) -> bool:
        """Take the places on these nodes if all are left, and return whether they were."""
        left = self._get_left(member)
        if not nodes or any(left[node] < count for node, count in Counter(nodes).items()):
            return False
        left.subtract(nodes)
        return True

    def find(self, member: Member, is_usable: Callable[[str], bool] = bool) -> Sequence[str]:
        """Take the first places that are left for a member, and return their nodes, or none."""
        nodes = [*filter(is_usable, self._get_left(member).elements())][: member.hosts]
        return nodes if len(nodes) == member.hosts and self.claim(member, nodes) else ()


class GrantedRayLauncher(RayLauncher):
    """Launcher that reserves each member's resources on a granted node, and asks the controller for every move.

    A member that loses its place leaves as from a draining node, and waits until the grant has another. While the
    controller does not answer, such a member takes any node of the run's pool, which the controller then adopts.

    Args:
        start_limit_s: Time after which a member that has not connected leaves its place; see `PendingStarts`.

    Attributes:
        cut_off_nodes: The IDs of the nodes for which `set_members` has raised EngineUnreachable.
    """

    def __init__(
        self,
        channel: GrantChannel,
        address: str | None,
        fork_server: ForkServer | None,
        code: Mapping[str, bytes | str],
        waits: Callable[[float], bool],
        placement: Placement = "pack",
        start_limit_s: float = inf,
    ) -> None:
        super().__init__(address, fork_server, code, waits, placement)
        self._channel = channel
        self._start_limit_s = start_limit_s
        self.pending_starts = PendingStarts()
        self.cut_off_nodes: list[str] = []
        self._held: dict[str, Sequence[str]] = {}  # node IDs by member; none yet for one that takes any node
        self._requests: dict[str, _Request] = {}  # the latest of each member
        self._pending_s: dict[str, float] = {}  # by member: since when its reservation has been pending
        self._outside: set[str] = set()  # members whose place is not in the grant
        channel.attach(lambda: self._closing.is_set() or not self._match(channel.grant)[1])

    def select_members(self, members: Sequence[Member], count: int, busy: Set[str] = frozenset()) -> Sequence[Member]:
        inside = self._held.copy().keys() - self._match(self._channel.announced, busy)[1]

        def rank_member(member: Member) -> tuple[bool, bool, bool]:
            starts_command = member.needed and member.evictable and not member.independent
            is_fixed = member.is_aggregator or member.borrows or starts_command
            return not is_fixed, member.name not in inside, member.name not in self._allocations

        return sorted(members, key=rank_member)[:count]

    def _match(self, grant: Grant, busy: Set[str] = frozenset()) -> tuple[_Places, set[str]]:
        """Return the grant's free places, and the members outside it. Those that asked to move lose a tie."""
        places = _Places(grant)
        held = self._held.copy()
        members = [allocation.member for name, allocation in self._allocations.copy().items() if name in held]
        members.sort(key=lambda member: (member.name not in busy, self._requests.get(member.name, ())))
        return places, {member.name for member in members if not places.claim(member, held[member.name])}

    def _allocate(self, members: Sequence[Member]) -> list[Allocation]:
        """Reserve the first members' places, and wait for them. The monitor thread places later members."""
        allocations = [Allocation(member, _make_no_reservation(), 0) for member in members]
        for member in members:
            self._held.pop(member.name, None)
            self._pending_s.pop(member.name, None)
        if self._thread is not None:
            return allocations
        places = _Places(self._channel.grant)
        found = [(allocation, places.find(allocation.member)) for allocation in allocations]
        reserved = [(allocation.member, self._reserve_on(allocation, nodes)) for allocation, nodes in found if nodes]
        for member, reservation in reserved:
            reservation.acquire(partial(self._keep_waiting, member))
        return allocations

    def _await_checks(self, checks: Mapping[str, Any]) -> None:
        try:
            super()._await_checks(checks)
        except EngineUnreachable:
            for name, check in checks.items():
                try:
                    wait_for_checks([check], timeout_s=0.0)
                except EngineUnreachable:
                    self.cut_off_nodes += self._held.get(name, ())[:1]
            raise

    def _remove_members(self, names: Set[str]) -> None:
        super()._remove_members(names)
        for name in names:
            self.pending_starts.remove(name)

    def _keep_waiting(self, member: Member, waited_s: float) -> bool:
        if waited_s > REFUSED_S and not self._awaits_answer(member.name):
            self._ask_to_move(member, "refused")
        return self._waits(waited_s)

    def _reserve_on(self, allocation: Allocation, nodes: Sequence[str]) -> Reservation:
        """Reserve a member's resources on these nodes, or anywhere if none are given."""
        member = allocation.member
        pinned = [member.needs._replace(labels={NODE_ID: node}) for node in nodes]
        reservation = self._reserve(pinned or [member.needs] * member.hosts)
        allocation.reservation = reservation
        self._held[member.name] = nodes
        self.pending_starts.add(member.name, nodes)
        return reservation

    def _run(self, allocation: Allocation) -> Any:
        if allocation.reservation.closed:
            self._restarts.append((time.monotonic(), allocation))
            return None
        return super()._run(allocation)

    def _run_due(self) -> None:
        now_s = time.monotonic()
        due = [(due_s, allocation) for due_s, allocation in self._restarts if due_s <= now_s]
        if not due:
            return
        places, _ = self._match(self._channel.grant)
        for due_s, allocation in sorted(due, key=lambda restart: not restart[1].member.needed):
            member = allocation.member
            if self._awaits_answer(member.name):
                continue
            if allocation.reservation.closed and self._channel.is_silent:
                self._reserve_on(allocation, ())
            elif allocation.reservation.closed:
                if not (nodes := places.find(member, lambda node: node not in self._draining)):
                    continue
                self._reserve_on(allocation, nodes)
            elif allocation.restarts.repeated:
                self._ask_to_move(member, "retry")
            self._restarts.remove((due_s, allocation))
            self._run(allocation)

    def _rebalance(self, watcher: Watcher) -> None:
        self._awaited = []
        launches = {launch.allocation.member.name: launch for launch in self._running.values()}
        for name, launch in launches.items():
            self._watch_reservation(launch)
            if name in self.pending_starts and len(launch.actors) > 1:
                self.pending_starts.note_actors(name, [node.id for node in launch.list_ready_nodes()])
            if self._held.get(name) == ():
                self._held[name] = tuple(node.id for node in launch.get_nodes())
        self._outside = set() if self._channel.is_silent else self._match(self._channel.grant)[1]
        for name, allocation in self._allocations.items():
            if name in self._outside or not self._draining.isdisjoint(self._held.get(name, ())):
                self._evict(allocation, launches.get(name), watcher)
        self._move_slow_members(watcher)
        self._move_unstarted_members(watcher)

    def _move_unstarted_members(self, watcher: Watcher) -> None:
        if not self.pending_starts.may_move or self._channel.is_silent:
            return
        for name, node_ids in self.pending_starts.find_overdue(self._start_limit_s).items():
            allocation = self._allocations.get(name)
            if allocation is None or not node_ids or name in self._pending_s:
                continue
            if report := getattr(watcher, "record_start_timeout", None):
                report(name, node_ids, self._start_limit_s)
            self._ask_to_move(allocation.member, "fault")
            self._restart_now(allocation)
            self._vacate(allocation)

    def _watch_reservation(self, launch: Launch) -> None:
        """Give up a granted place that Ray does not grant, because its node is taken or lost."""
        allocation = launch.allocation
        name = allocation.member.name
        if not self._held.get(name) or launch.get_nodes() or not allocation.reservation.is_pending():
            self._pending_s.pop(name, None)
            return
        pending_s = time.monotonic() - self._pending_s.setdefault(name, time.monotonic())
        if pending_s > REFUSED_S or self._channel.is_silent:
            self._ask_to_move(allocation.member, "refused")
            self._restart_now(allocation)
            self._vacate(allocation)

    def _evict(self, allocation: Allocation, launch: Launch | None, watcher: Watcher) -> None:
        """Take a member off its nodes. One that is running may first save its state."""
        member = allocation.member
        if launch is not None and launch.get_nodes():
            if launch.id not in self._noticed:
                self._report_drain(launch, watcher)
            if member.evictable:  # repeated, because its process may not have existed yet
                launch.actors[0].send_signal.remote(launch.id, int(DRAIN_SIGNAL))
                return
            if not (self._may_leave() and (member.name in self._outside or self._channel.is_silent)):
                return
            self._restart_now(allocation)
            watcher.died(member.name, "was moved to another node")
        elif launch is not None:
            self._restart_now(allocation)
        allocation.was_slow |= member.name in self._requests
        self._vacate(allocation)

    def _vacate(self, allocation: Allocation) -> None:
        self._release_reservation(allocation)
        allocation.reservation = _make_no_reservation()
        self._held.pop(allocation.member.name, None)
        self._pending_s.pop(allocation.member.name, None)
        self.pending_starts.add(allocation.member.name, ())

    def _is_draining(self, launch: Launch) -> bool:
        return launch.allocation.member.name in self._outside or super()._is_draining(launch)

    def _ask_to_move(self, member: Member, cause: MoveCause) -> None:
        if self._channel.is_silent or not (nodes := self._held.get(member.name)):
            return
        self._requests[member.name] = _Request(time.monotonic(), self._channel.grant.serial)
        self._channel.moves.extend(Move(node, cause, member.is_aggregator) for node in nodes)

    def _awaits_answer(self, member: str) -> bool:
        request = self._requests.get(member)
        if request is None or request.serial != self._channel.grant.serial:
            return False
        return time.monotonic() < request.at_s + SILENCE_S

    def _try_reserve_elsewhere(self, allocation: Allocation, nodes: Sequence[Node], reason: str) -> bool:
        """Ask to move a slow member. It moves when the grant changes."""
        if self._can_move:
            self._ask_to_move(allocation.member, "slow")
        return False

    def _leave_node(self, allocation: Allocation, nodes: Sequence[Node]) -> None:
        self._ask_to_move(allocation.member, "retry")

    def _leave_gpus(self, retirement: int, allocation: Allocation, nodes: Sequence[Node]) -> None:
        member = allocation.member
        self._quarantined[member.name, retirement] = Quarantine(allocation.reservation, allocation.bundle, nodes)
        allocation.restarts = RestartPolicy(member.restarts)
        self._ask_to_move(member, "fault")
        self._vacate(allocation)

    def _reuse_reinstated_gpus(self) -> None:
        """Release the retired GPUs that are reinstated, or on nodes on which no member could get them."""
        for key, quarantine in list(self._quarantined.items()):
            is_in_reach = self._channel.is_silent or any(
                node.id in self._channel.grant.nodes for node in quarantine.nodes
            )
            if key in self._reinstated or not is_in_reach:
                del self._quarantined[key]
                quarantine.reservation.close()


def _make_no_reservation() -> Unreserved:
    """Return the closed reservation of a member that has no place."""
    nothing = Unreserved(None, ())
    nothing.close()
    return nothing
