"""Members as Ray actors, one long call each: Ray places them and watches them, and carries none of their work."""

from __future__ import annotations

import math
import sys
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence, Set
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import accumulate
from secrets import token_hex
from threading import Event, Lock, Thread
from typing import Any, NamedTuple

import ray
import structlog

from cluster.entry import take_path
from cluster.launchers.code import unpacked
from cluster.launchers.connection import connected
from cluster.launchers.errors import ClusterBusy
from cluster.launchers.head import leaving
from cluster.launchers.labels import NODE_ID, none_of
from cluster.launchers.member import Member, Needs, Restarts, Watcher, reason_of
from cluster.launchers.nodes import Node, answers, own_node
from cluster.launchers.processes import fork, fork_further
from cluster.launchers.reservation import Placement, Reservation, Unreserved
from cluster.zygote import Child, Zygote

READY_S = 60.0
"""How long the resources of needed members may take to become free, all at once, unless somebody knows better."""

LOOK_S = 0.5
"""How often the watching thread looks up from waiting."""

ASK_S = 2.0
"""How often Ray is asked which nodes are about to go."""

YIELD_S = 2.0
"""How long needed members look for room, after their node went, before another member makes some."""

AT_ONCE_S = 1.0
"""How long room is looked for at a time, and at all for a member that would be better off on another node; Ray knows
whole seconds only."""

CLOSE_S = 2.0
"""How long members may take to end by themselves before they are killed."""

SHARED_BY = 50
"""Members of one actor, where they share: each takes a thread of it for good, and a second one while it is ended."""

log = structlog.get_logger(__name__)


class Host:
    """The actor: says where it is, then has entries run by processes of their own, which end with it."""

    def __init__(self) -> None:
        self._stack = ExitStack()
        self._lock = Lock()
        self._children: dict[str, Child | None] = {}  # by the id of their run; None: it is over, or is not to begin

    def node(self) -> Node:
        return own_node()

    def run(
        self, id_: str, zygote: Zygote, member: Member, path: Sequence[str], code: Mapping[str, Any], *further: str
    ) -> None:
        """id_: for `end`. further: what others have said to `lend`.

        Raises NoCode. NoZygote. ChildEnded: the process ended, and not because its entry returned."""
        with unpacked(path, code) as here:
            take_path(here)  # Ray itself puts the driver's folder before all others
            with fork(zygote, member, further) as child:
                assert child.pid  # it is there, and can be ended
                with self._lock:
                    if self._children.setdefault(id_, child) is None:
                        return
                try:
                    child.wait()
                finally:
                    with self._lock:  # its number may soon be another process's
                        self._children[id_] = None

    def end(self, id_: str) -> None:
        """Ends a process at once, or before it has begun."""
        with self._lock:
            child, self._children[id_] = self._children.get(id_), None
            if child is not None:
                child.kill()

    def lend(self, zygote: Zygote, member: Member, path: Sequence[str], code: Mapping[str, Any]) -> str:
        """Starts what a member has on a further host; returns where it listens. Raises NoCode, NoZygote."""
        take_path(self._stack.enter_context(unpacked(path, code)))
        child, address = fork_further(zygote, member, own_node().host)
        self._stack.enter_context(child)
        return address


ACTOR = ray.remote(Host)  # once, for Ray hands its code over for each class that it is given


@dataclass(slots=True)
class Place:
    """A member with its bundles of a reservation, one a host, the first of which is `bundle`. elsewhere: looked for
    while a node of it is about to go. was_slow: on a node that it has left. stranded: its node is gone and the
    reservation's lost bundles do not fit anywhere, so `elsewhere` is looked for."""

    member: Member
    reservation: Reservation | Unreserved
    bundle: int
    elsewhere: Reservation | Unreserved | None = None
    was_slow: bool = False
    stranded: bool = False
    restarts: Restarts = field(init=False)

    def __post_init__(self) -> None:
        self.restarts = Restarts(self.member.restarts)


class Running(NamedTuple):
    """Or about to. actors, nodes: of each host; of a node a reference, which is there as soon as the process is.
    id: of its run. shares: its actor with others."""

    place: Place
    actors: Sequence[Any]
    nodes: Sequence[Any]
    started_s: float
    id: str
    shares: bool

    def kill(self) -> None:
        for actor in self.actors:
            if self.shares:
                actor.end.remote(self.id)
            else:
                ray.kill(actor)


class RayLauncher:
    """Starts members on a Ray cluster: those that are needed in one placement group, all of them or none; each other
    one in a placement group of its own, which waits for room, of nodes to come too. A group is given back with the last
    of its members.

    A SIGKILLed member is noticed within 0.02 s. A dead node is as soon as Ray says so, and its members are started
    again where there is room, one by one if there is none for all of them; from one that is about to go
    (`ray drain-node`, a spot instance's notice) they move as soon as there is some elsewhere. While there is none for
    needed ones, others make it. Ray ends all members when this process ends, however it ends.

    address: host:port of the cluster, or "auto"; None: a Ray of our own on this machine, where CPUs are only counted:
        as many as those need who are wanted first. There members share actors, see `shares`.
    zygote: forks the members, on each host where some are; None: one that has imported nothing.
    code: for hosts that do not see them, folders that members import from: the ZIP file of each, or why there is none.
    waits: whether what is needed is waited for any longer, after so many seconds.
    placement: of those that are needed; under strict_pack they leave their node together, once it is gone.
    Raises, from `want`:
        NoCluster. ClusterBusy: what is needed was not free for so long; none of the new members is started.
    """

    def __init__(
        self,
        address: str | None = None,
        zygote: Zygote | None = None,
        code: Mapping[str, bytes | str] = {},
        waits: Callable[[float], bool] = lambda waited_s: waited_s < READY_S,
        placement: Placement = "pack",
    ) -> None:
        self._address, self._zygote, self._code, self._waits = address, zygote or Zygote.new(), code, waits
        self._placement, self._moves = placement, address is not None and placement != "strict_pack"
        self._sent: Mapping[str, Any] = {}  # references to that
        self._shared: list[Any] = []  # actors of several members
        self._closing = Event()
        self._stack = ExitStack()
        self._lock = Lock()  # guards what follows, but for single looks at it
        self._places: dict[str, Place] = {}  # by name, of all who are wanted
        self._running: dict[Any, Running] = {}  # by the reference to its call
        self._nodes: dict[str, Sequence[Node]] = {}  # of members that have ended, the latest
        self._due: list[tuple[float, Place]] = []  # restarts
        self._awaited: list[Running] = []  # needed, and not known to be up
        self._short_since: float | None = None  # of needed members whose node went, or will, and that find no other
        self._leaving: Set[str] = set()  # ids of nodes that are about to go
        self._slow = set[str]()  # members
        self._thread: Thread | None = None

    def want(self, members: Sequence[Member], watcher: Watcher) -> None:
        if self._thread is None:
            cpus = sum(member.needs.cpu for member in members)
            self._stack.enter_context(connected(self._address, cpus=math.ceil(cpus)))
            self._sent = {folder: ray.put(files) for folder, files in self._code.items()}
        self._let_go(self._places.keys() - {member.name for member in members})
        new = [member for member in members if member.name not in self._places]
        places = self._gang([member for member in new if member.needed])
        places += [Place(member, self._reserve(_needs(member)), 0) for member in new if not member.needed]
        with self._lock:
            for place in places:
                self._places[place.member.name] = place
                self._run(place)
        if self._thread is None:
            self._thread = Thread(target=self._watch, args=(watcher,), name="launcher", daemon=True)
            self._thread.start()

    def end(self, member: str) -> None:
        for running in self._running_as(member):
            running.kill()

    def avoid_node(self, member: str) -> None:
        self._slow.add(member)

    def lost_node(self, member: str) -> bool:
        present = [_nodes_of(running) for running in self._running_as(member)]
        nodes = next(filter(None, present), ()) or self._nodes.get(member, ())
        return any(node.id in self._leaving or not answers(node) for node in nodes)

    def close(self) -> None:
        self._closing.set()
        if self._thread is not None:
            self._thread.join(10 * LOOK_S)
            if up := [call_ref for call_ref, running in self._running.items() if _nodes_of(running)]:
                ray.wait(up, num_returns=len(up), timeout=CLOSE_S)
            for running in self._running.values():
                running.kill()
            for actor in self._shared:
                ray.kill(actor)
            self._thread = None
        self._stack.close()

    def _let_go(self, names: Set[str]) -> None:
        """Ends these members, with what is reserved for nobody else."""
        with self._lock:
            left = [self._places.pop(name) for name in names]
            self._due = [(due_s, place) for due_s, place in self._due if place.member.name not in names]
            self._awaited = [running for running in self._awaited if running.place.member.name not in names]
            for call_ref, running in list(self._running.items()):
                if running.place.member.name in names:
                    del self._running[call_ref]
                    running.kill()
            for place in left:
                self._give_back(place)

    def _give_back(self, place: Place) -> None:
        """What is reserved for it and for nobody else."""
        if place.elsewhere is not None:
            place.elsewhere.close()
        if not any(other.reservation is place.reservation for other in self._places.values() if other is not place):
            place.reservation.close()

    def _gang(self, members: Sequence[Member]) -> list[Place]:
        """For all of them together, as soon as there is room. Raises ClusterBusy."""
        if not members:
            return []
        needs = [need for member in members for need in _needs(member)]
        reservation, began_s = self._reserve(needs, self._placement), time.monotonic()
        while not reservation.wait(AT_ONCE_S):
            if not self._waits(waited_s := time.monotonic() - began_s):
                reservation.close()
                raise ClusterBusy(str(_total(needs)), waited_s)
        bundles = accumulate((member.hosts for member in members), initial=0)
        return [Place(member, reservation, bundle) for member, bundle in zip(members, bundles, strict=False)]

    def _reserve(self, needs: Sequence[Needs], placement: Placement = "pack") -> Reservation:
        reservation = Reservation(needs, placement)
        self._stack.callback(reservation.close)
        return reservation

    def _run(self, place: Place) -> None:
        member, path, id_ = place.member, list(sys.path), token_hex(8)
        shared = self._address is None and shares(member)
        actors = [self._shared_actor()] if shared else [self._actor(place, host) for host in range(member.hosts)]
        first, *others = actors
        nodes = [actor.node.remote() for actor in actors]
        further = [actor.lend.remote(self._zygote, member, path, self._sent) for actor in others]
        call_ref = first.run.remote(id_, self._zygote, member, path, self._sent, *further)
        self._running[call_ref] = running = Running(place, actors, nodes, time.monotonic(), id_, shared)
        if member.needed:
            self._awaited.append(running)

    def _actor(self, place: Place, host: int) -> Any:
        return place.reservation.start(ACTOR, place.member.needs, place.bundle + host)

    def _shared_actor(self) -> Any:
        """One that has a thread left for another member."""
        used = Counter(id(running.actors[0]) for running in self._running.values())
        free = next((actor for actor in self._shared if used[id(actor)] < SHARED_BY), None)
        if free is None:
            free = ACTOR.options(num_cpus=0, max_concurrency=2 * SHARED_BY).remote()
            self._shared.append(free)
        return free

    def _running_as(self, member: str) -> list[Running]:
        """None or one."""
        return [running for running in list(self._running.values()) if running.place.member.name == member]

    def _watch(self, watcher: Watcher) -> None:
        asked_s = -math.inf
        while not self._closing.is_set():
            if self._moves and time.monotonic() >= asked_s + ASK_S:
                self._leaving, asked_s = leaving(ray.get_runtime_context().gcs_address), time.monotonic()
            if self._running:
                ended, _ = ray.wait(list(self._running), num_returns=1, timeout=LOOK_S)
            else:
                ended = []
                self._closing.wait(LOOK_S)
            with self._lock:
                for call_ref in ended:
                    if call_ref in self._running and not self._closing.is_set():
                        self._ended(call_ref, watcher)
                self._leave(watcher)
                self._leave_slow(watcher)
                self._split_off()
                self._make_room(watcher)
                self._run_due()

    def _run_due(self) -> None:
        now_s = time.monotonic()
        for due_s, place in list(self._due):
            if due_s <= now_s and (place.member.needed or self._short_since is None):
                self._due.remove((due_s, place))
                name = place.member.name
                if place.reservation.closed:
                    place.reservation, place.bundle = self._reserve(_needs(place.member)), 0
                elif place.restarts.repeated and self._found_elsewhere(place, self._nodes.get(name, ()), "died again"):
                    self._give_up(place)
                self._run(place)

    def _leave_slow(self, watcher: Watcher) -> None:
        """Moves members from nodes that slow them down, each once, where another one has room now."""
        slow, self._slow = self._slow, set()
        for call_ref, running in list(self._running.items()):
            place, nodes = running.place, _nodes_of(running)
            if place.member.name not in slow or place.was_slow or place.elsewhere is not None:
                continue
            if self._found_elsewhere(place, nodes, "is slow"):
                place.was_slow = True
                self._end(call_ref, "left its node, on which it was slow", watcher)

    def _found_elsewhere(self, place: Place, nodes: Sequence[Node], why: str) -> bool:
        """Whether other nodes than these have room for a member at once, which then is reserved."""
        if not self._moves or not nodes:
            return False
        apart = {NODE_ID: none_of(node.id for node in nodes)}
        elsewhere = self._reserve([need._replace(labels={**need.labels, **apart}) for need in _needs(place.member)])
        if not elsewhere.wait(AT_ONCE_S):
            elsewhere.close()
            return False
        log.warning("member_moved", member=place.member.name, because=f"it {why} on node {_listed(nodes)}")
        place.elsewhere = elsewhere
        return True

    def _ended(self, call_ref: Any, watcher: Watcher) -> None:
        running = self._running[call_ref]
        place, name, nodes = running.place, running.place.member.name, _nodes_of(running)
        if nodes:
            self._nodes[name] = nodes  # first: another thread may just ask where it was
        del self._running[call_ref]
        running.kill()  # where only the call ended, or one of several actors, the others and the process go too
        end = _end_of(call_ref)
        if isinstance(end, ray.exceptions.RayActorError):
            self._shared = [actor for actor in self._shared if actor is not running.actors[0]]
        reason = _why(end)
        if not reason:
            return
        if gone := [node for node in nodes if not answers(node)]:
            reason, place.restarts = f"was on node {_listed(gone)}, which is gone", Restarts(place.member.restarts)
        if place.elsewhere is not None:
            self._give_up(place)
        watcher.died(name, reason)
        pause_s = place.restarts.pause_s(time.monotonic() - running.started_s)
        if pause_s is None:
            log.error("member_given_up", member=name, reason=reason)
        else:
            log.warning("member_restarted", member=name, reason=reason)
            self._due.append((time.monotonic() + pause_s, place))

    def _leave(self, watcher: Watcher) -> None:
        """Moves members from nodes that are about to go, each as soon as there is room for it elsewhere."""
        for call_ref, running in list(self._running.items()):
            place = running.place
            if self._leaving.isdisjoint(node.id for node in _nodes_of(running)):
                continue
            if place.elsewhere is None:
                place.elsewhere = self._reserve(_needs(place.member))
            elif not place.elsewhere.homeless():
                self._end(call_ref, "left its node, which is about to go", watcher)

    def _split_off(self) -> None:
        """Find room one by one for needed members whose node went and that do not fit elsewhere all together."""
        for call_ref, running in list(self._running.items()) if self._moves else ():
            place = running.place
            hosts = place.member.hosts
            if place.reservation.bundles == hosts or time.monotonic() - running.started_s < YIELD_S:
                continue
            if _nodes_of(running) or place.reservation.is_placed(range(place.bundle, place.bundle + hosts)):
                if place.stranded and place.elsewhere is not None:
                    place.elsewhere.close()
                    place.elsewhere = None
                place.stranded = False
            elif place.elsewhere is None:
                place.elsewhere, place.stranded = Unreserved(ACTOR, _needs(place.member)), True
                self._stack.callback(place.elsewhere.close)
            elif not place.elsewhere.homeless():
                log.warning("member_moved", member=place.member.name, because="its placement group does not fit")
                del self._running[call_ref]
                self._awaited = [other for other in self._awaited if other is not running]
                running.kill()
                self._give_up(place)
                self._run(place)

    def _make_room(self, watcher: Watcher) -> None:
        """While needed members find no node, ends another member every YIELD_S; that one then waits for room anew."""
        self._awaited = [running for running in self._awaited if not _nodes_of(running)]
        sought = {running.place.reservation for running in self._awaited}
        sought |= {place.elsewhere for place in self._places.values() if place.elsewhere and place.member.needed}
        if not any(reservation.homeless() for reservation in sought):
            self._short_since = None
            return
        now_s = time.monotonic()
        self._short_since = self._short_since or now_s
        lost = [running.place.member.needs for running in self._awaited]
        others = [
            call_ref
            for call_ref, running in self._running.items()
            # Ending a healthy member to start a lost one just like it would gain nothing.
            if self._may_yield(running)
            and (self._leaving or not lost or lost != [running.place.member.needs] * len(lost))
        ]
        if others and now_s - self._short_since >= YIELD_S:
            self._short_since = now_s
            self._end(others[-1], "made room for what is needed more", watcher)

    def _may_yield(self, running: Running) -> bool:
        nodes = _nodes_of(running)
        leaves = not self._leaving.isdisjoint(node.id for node in nodes)
        return not running.place.member.needed and bool(nodes) and not leaves

    def _end(self, call_ref: Any, reason: str, watcher: Watcher) -> None:
        """Ends a member, which goes on where there is room for it."""
        running = self._running.pop(call_ref)
        place, name = running.place, running.place.member.name
        self._nodes[name] = _nodes_of(running)
        running.kill()
        self._give_up(place)
        watcher.died(name, reason)
        self._due.append((time.monotonic(), place))

    def _give_up(self, place: Place) -> None:
        """Its room, for what was looked for elsewhere."""
        elsewhere, place.elsewhere, place.stranded = place.elsewhere, None, False
        self._give_back(place)
        if elsewhere is not None:
            place.reservation, place.bundle = elsewhere, 0


def shares(member: Member) -> bool:
    """Whether an actor that others have too will do, which saves a process of 130 MB and a second. GPUs, and room
    for who waits for it, are given to single actors."""
    return member.needed and member.hosts == 1 and not member.needs.gpu


def _needs(member: Member) -> Sequence[Needs]:
    """Of each of its hosts."""
    return [member.needs] * member.hosts


def _total(needs: Sequence[Needs]) -> Needs:
    return Needs(sum(need.cpu for need in needs), sum(need.gpu for need in needs))


def _nodes_of(running: Running) -> Sequence[Node]:
    """() while not all of its processes are up."""
    try:
        nodes: Sequence[Node] = ray.get(running.nodes, timeout=0)
    except ray.exceptions.RayError:
        return ()
    return nodes


def _listed(nodes: Sequence[Node]) -> str:
    return " and ".join(map(str, nodes))


def _end_of(call_ref: Any) -> Exception | None:
    """What a call ended with that did not return."""
    try:
        ray.get(call_ref)
    except ray.exceptions.RayError as error:
        end: Exception = error.cause if isinstance(error, ray.exceptions.RayTaskError) else error
        return end
    return None


def _why(end: Exception | None) -> str:
    """In one line; "" if the call returned."""
    if isinstance(end, ray.exceptions.RayError):  # a further host's, too
        return f"ended: {' '.join(str(end).split())}"
    return "" if end is None else reason_of(end)
