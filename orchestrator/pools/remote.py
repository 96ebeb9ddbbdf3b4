"""The pool of real workers: each dials in, takes what it is given through its stream, and answers there."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from heapq import heappop, heappush
from math import isfinite
from pathlib import Path
from queue import Empty, SimpleQueue
from socket import gethostname
from threading import Condition, Lock, Thread
from time import monotonic
from typing import NamedTuple, TypeAlias

import structlog

from cluster.launchers import NODE_ANSWER_S, Launcher, Member, ended_itself
from cluster.plain import REASON, TOLD, plain
from cluster.sessions import Peer
from cluster.sessions.server import SessionServer
from cluster.sessions.sites import Sites
from cluster.shared_memory import SharedFolder
from orchestrator.core.records import (
    CONTROL,
    EXPORT,
    HOST,
    JOIN,
    REMOTE,
    RESIDENT,
    Assignment,
    Cause,
    Counts,
    Event,
    Failure,
    Joined,
    Late,
    Left,
    Ref,
    Result,
    Wake,
    Work,
)
from orchestrator.errors import NoRoom, RipienoError
from orchestrator.pools.silence import SilenceDetector, silence_limit_s
from orchestrator.pools.stragglers import Stragglers
from orchestrator.pools.wire import assignment_to_proto, result_from_proto
from protos import ripieno_pb2 as pb

log = structlog.get_logger(__name__)

Key: TypeAlias = tuple[int, int]  # work id, attempt

Inspect: TypeAlias = Callable[[Work, Result], str]
"""What is wrong with a site's answer, its values included; "" if nothing is."""

PATIENCE = 20.0
"""How many times the longest so far a piece of work may take before it counts as hung."""

FIGURE_CHARACTERS = 250
"""Of the name of a site's figure; MLflow takes no more."""

LEAST_DEADLINE_S = 60.0
"""Below this nothing counts as hung, however quick its kind has been so far."""

NOT_WANTED = "it is not wanted any more"

AT_FIRST = 20.0
"""How many times as long may take what was given before anybody had answered its kind: sites have a hundred samples or
a million."""


# What the server and the launcher tell, from their threads to the driver's; None: interrupted.
class Came(NamedTuple):
    peer: Peer


class Went(NamedTuple):
    peer: Peer
    reason: str


class Answered(NamedTuple):
    peer: Peer
    result: Result
    persisted: bool = False


News: TypeAlias = Came | Went | Answered | None


class RemotePool:
    """Workers in processes of their own, on this host and, if `host` is given, on others.

    A worker is present from its hello until its stream breaks for good or its launcher says that it died, whichever
    comes first; then each of its assignments fails as LOST_WORKER, or LOST_NODE, and it has Left. Behind a broken TCP
    stream it is waited for (sessions.server.GRACE_S): if it comes back in time nothing is lost and nothing is reported.
    Later, or as a new process, it Joins anew. It is not present twice: the latest process of a name counts. A launched
    one whose work runs into its time-out hangs: its process is ended, and it has Left for TIMEOUT. One that
    has long been slower than the others is to be started on another node.

    Control work runs beside a worker's queue. A member of a collective exchange that misses heartbeats stays present,
    but its part of the exchange fails as SILENT, so that the others can go on.

    Values go through the shared folder, or, to workers that cannot reach it, through their streams.

    Threads: as `Pool` says; `died` may be called from any.

    Args:
        folder: of the run's `SharedFolder`, which the engine has made and closes after this pool. The inputs of all
            work must be in it.
        heartbeat_s: > 0; a stopped or cut-off worker is noticed after 1 to 1.5 of these.
        hard_deadline_s: > 0; work without a time-out of its own fails as TIMEOUT after it. None: learnt, PATIENCE times
            the longest that work of its kind has taken so far, and LEAST_DEADLINE_S at the least; see AT_FIRST.
        host: by which other hosts reach this one; "": only workers of this host are served.
        sites: who may dial in besides, unlaunched; None: nobody. inspect: looks at their answers before they count; on
            the driver's thread.
        launcher: of the workers that are to be started, this pool's to close; None: none are.
    Attributes:
        persist: stores the outputs of an export before its result is reported, on a thread of its own. The engine
            needs them stored before it journals the result, and would otherwise hold up training to do it.
    Raises:
        OSError: it cannot listen.
    """

    def __init__(
        self,
        run: str,
        folder: Path,
        *,
        heartbeat_s: float = 2.0,
        hard_deadline_s: float | None = None,
        host: str = "",
        sites: Sites | None = None,
        inspect: Inspect = lambda work, result: "",
        launcher: Launcher | None = None,
    ) -> None:
        self._hard_deadline_s, self._inspect = hard_deadline_s, inspect
        self._zero_s = monotonic()
        self._news: SimpleQueue[News] = SimpleQueue()
        self._first: list[Event] = []
        self._peers: dict[str, Peer] = {}
        self._word = Condition()  # guards the next, which the launcher's threads write
        self._ends: dict[str, str] = {}  # by worker: how its latest process ended
        self._outstanding: dict[Key, Assignment] = {}
        self._queues: defaultdict[str, dict[Key, None]] = defaultdict(dict)  # by worker, which is at the first of them
        self._since_s: dict[Key, float] = {}  # when it began, or was given if it has not
        self._cancelled: set[Key] = set()  # of those outstanding
        self._due: list[tuple[float, Key]] = []  # a heap, of what has begun; what has ended stays until it comes up
        self._unmeasured: set[Key] = set()  # of those that began when nobody knew what is long
        self._longest_s: dict[str, float] = {}  # by kind of work
        self._stragglers = Stragglers()
        self._silence = SilenceDetector(silence_limit_s(heartbeat_s), 5 * heartbeat_s)
        self._members: set[str] = set()  # of a collective exchange: they send heartbeats more often
        self._next_check_s = 0.0
        self.persist: Callable[[Collection[Ref]], None] = lambda refs: None
        self._values = SharedFolder(folder, create=False)
        self._launcher, self._wanted = launcher, frozenset[str]()
        self._hiring, self._closed = Lock(), False  # whoever wants workers may do so while this is closed
        self._server = SessionServer(run, folder, self, heartbeat_s=heartbeat_s, host=host, sites=sites)
        self.door, self.sites_at = self._server.door, self._server.sites_at

    def want(self, members: Sequence[Member]) -> None:
        """Has its launcher run these workers, which are told of `self.door`, and no others; told anew whenever that
        changes, by one thread, which need not be the driver's.

        Who is not wanted any more has Left as PREEMPTED, and so has its work, which others do.
        """
        assert self._launcher is not None, "nobody launches workers for this pool"
        with self._hiring:
            if self._closed:
                return
            before, self._wanted = self._wanted, frozenset(member.name for member in members)
            for worker in before - self._wanted:
                self._server.dismiss(worker, NOT_WANTED)
            self._launcher.want(members, self)

    def submit(self, assignments: Sequence[Assignment]) -> None:
        batches: dict[str, list[pb.Assignment]] = {}
        now_s = self._now_s()
        for assignment in assignments:
            work, worker, attempt = assignment
            key, queue = (work.id, attempt), self._queues[worker]
            self._outstanding[key], self._since_s[key] = assignment, now_s
            if work.counts not in CONTROL:
                queue[key] = None
            if work.counts in CONTROL or len(queue) == 1:
                self._begins(key)
            batches.setdefault(worker, []).append(assignment_to_proto(assignment))
        for worker, batch in batches.items():
            self._peers[worker].assign(batch)

    def cancel(self, work_ids: Sequence[int]) -> None:
        wanted = set(work_ids)
        for key, assignment in self._outstanding.items() if wanted else ():
            if key[0] in wanted:
                self._cancelled.add(key)
                self._peers[assignment.worker].cancel([key])

    def discard(self, work_ids: Sequence[int]) -> None:
        """Spare the network the outputs of late work. Each result is still reported when it would have come."""
        late = set(work_ids)
        for key, assignment in self._outstanding.items():
            if key[0] in late:
                self._peers[assignment.worker].discard([key])

    def collect(self, refs: Collection[Ref]) -> None:
        """Fetch those of these values that workers keep until a snapshot needs them. From any thread; blocks."""
        self._server.collect(refs)

    def wait(self, deadline_s: float | None) -> Wake:
        events, self._first = self._first, []
        interrupted = False
        while not events and not interrupted:
            for news in self._arrived(deadline_s):
                if news is None:
                    interrupted = True
                else:
                    events.extend(self._told(news))
            events.extend(self._overdue())
            events.extend(self._fail_silent())
            if deadline_s is not None and self._now_s() >= deadline_s:
                break
        return Wake(self._now_s(), tuple(map(_kept, events)))

    def reconcile(
        self, outstanding: Sequence[Assignment], present: Sequence[str], wakes_seen: int, now_s: float
    ) -> None:
        """Its workers end with their engine, so a resume always has a new pool; those that dial in are newcomers."""
        self._zero_s = monotonic() - now_s
        gone = Failure(Cause.PREEMPTED, "its pool ended with the engine")
        self._first = [self._failed(assignment, gone) for assignment in outstanding]
        self._first += [Left(worker, Cause.PREEMPTED) for worker in present]

    def interrupt(self) -> None:
        self._news.put(None)  # SimpleQueue.put may be called from a signal handler

    def close(self) -> None:
        """Says goodbye to all workers, then ends what was launched. Takes a few seconds at most."""
        with self._hiring:
            self._closed = True
        self._server.close()
        if self._launcher is not None:
            self._launcher.close()

    def died(self, member: str, reason: str) -> None:
        """The launcher's: a worker's process has ended."""
        with self._word:
            self._ends[member] = reason
            self._word.notify_all()
        self._server.dismiss(member, f"its process {reason}")

    def joined(self, peer: Peer) -> None:
        """The server's, on its thread, as the two below."""
        self._news.put(Came(peer))

    def answered(self, peer: Peer, result: pb.Result, damage: str) -> None:
        said = result_from_proto(result, peer.worker, self._now_s())
        if damage:
            said = said._replace(outputs={}, metrics={}, failure=Failure(Cause.BAD_REPLY, damage))
        self._news.put(Answered(peer, said))

    def gone(self, peer: Peer, reason: str) -> None:
        self._news.put(Went(peer, reason))

    def _arrived(self, deadline_s: float | None) -> list[News]:
        """All news there is; waits for some until the deadline, or until the first work is overdue."""
        while self._due and self._due[0][1] not in self._outstanding:
            heappop(self._due)
        ends_s = [*(due_s for due_s, _ in self._due[:1]), *(() if deadline_s is None else (deadline_s,))]
        ends_s += [self._next_check_s] if self._members else []
        news: list[News] = []
        with suppress(Empty):
            news.append(self._news.get(timeout=max(0.0, min(ends_s) - self._now_s()) if ends_s else None))
            while True:
                news.append(self._news.get_nowait())
        return news

    def _told(self, news: Came | Went | Answered) -> list[Event]:
        """Raises NoRoom: not told as an event, since a journal that has it would end so for ever."""
        peer = news.peer
        if isinstance(news, Came):
            log.info("worker_joined", worker=peer.worker, role=peer.role, shares_memory=peer.shares)
            self._peers[peer.worker] = peer
            with self._word:
                self._ends.pop(peer.worker, None)  # of one that never came
            remote = not peer.site and peer.labels.get(HOST, gethostname()) != gethostname()
            return [Joined(peer.worker, peer.slots, peer.role, peer.labels | ({REMOTE: "true"} if remote else {}))]
        if isinstance(news, Went):
            if self._peers.get(peer.worker) is not peer:
                return []  # its process was ended before
            if news.reason == NOT_WANTED:
                return self._left(peer.worker, Cause.PREEMPTED, news.reason)
            on_lost_node = not peer.site and self._launcher is not None and self._launcher.lost_node(peer.worker)
            return self._left(peer.worker, Cause.LOST_NODE if on_lost_node else Cause.LOST_WORKER, news.reason)
        result = news.result
        if result.failure is not None and result.failure.cause is Cause.NO_ROOM and not peer.site:
            raise NoRoom(self.door.run, plain(result.failure.message))
        key = (result.work_id, result.attempt)
        if key not in self._outstanding:
            return []  # it was given up before
        work = self._outstanding[key].work
        if work.kind == EXPORT and not news.persisted:
            Thread(target=self._persist_export, args=(news,), name="persist export", daemon=True).start()
            return []
        if peer.site:
            result = self._inspected(work, result)
        if work.kind == JOIN:
            self._members.add(peer.worker)
        took_s = result.computed_s
        if result.failure is None and not peer.site:
            waited_s = result.received_s - self._since_s[key]
            self._compare(peer.worker, work, waited_s)
            took_s = max(took_s, waited_s)  # on a slow network most of it is the way
        self._forget(key)
        self._longest_s[work.kind] = max(self._longest_s.get(work.kind, 0.0), took_s)
        return [result]

    def _persist_export(self, news: Answered) -> None:
        try:
            with suppress(OSError, RipienoError):  # the engine tries again, and reports it
                self.persist(list(news.result.outputs.values()))
        finally:
            self._news.put(news._replace(persisted=True))

    def _compare(self, worker: str, work: Work, took_s: float) -> None:
        """Has who is much slower than the others leave its node. Work of endless rounds, which keep what is late, says
        nothing: one trial takes longer than another."""
        if self._launcher is None or work.late is Late.KEEP or work.counts in (Counts.TRANSFER, *CONTROL):
            return
        self._stragglers.answered(worker, work.kind, took_s)
        for slow in self._stragglers.found(self._now_s()):
            self._launcher.avoid_node(slow)

    def _inspected(self, work: Work, result: Result) -> Result:
        """A site's answer, or what is wrong with it: the rest of the run shall not have to doubt it.

        Whatever a site fails of is a bad reply: of another site with other data it says nothing, so it must not end the
        run by the rules for workers that are all alike.
        """
        key = (result.work_id, result.attempt)
        elapsed_s = result.received_s - self._since_s[key]
        computed_s = min(result.computed_s, elapsed_s) if result.computed_s >= 0 else 0.0
        said = result.failure
        if said is not None:
            if said.cause is not Cause.BAD_REPLY and not (said.cause is Cause.CANCELLED and key in self._cancelled):
                said = Failure(Cause.BAD_REPLY, f"{said.cause}: {said.message}", said.traceback)
            return result._replace(metrics={}, computed_s=computed_s, failure=said)
        wrong = plain(self._inspect(work, result) or _unfit(result), REASON)
        if not wrong:
            return result._replace(computed_s=computed_s)
        log.warning("answer_refused", worker=result.worker, work=work.id, reason=wrong)
        self._values.remove(result.outputs.values())
        failure = Failure(Cause.BAD_REPLY, f"{result.worker}'s answer is refused: {wrong}")
        return result._replace(outputs={}, metrics={}, computed_s=computed_s, failure=failure)

    def _begins(self, key: Key) -> None:
        """Its worker has done all that it was given before; only from now on can it take too long."""
        work, now_s = self._outstanding[key].work, self._now_s()
        timeout_s = work.timeout_s or self._hard_deadline_s or self._learnt_s(work.kind)
        if timeout_s is None:
            self._unmeasured.add(key)
            timeout_s = AT_FIRST * LEAST_DEADLINE_S
        self._since_s[key] = now_s
        heappush(self._due, (now_s + timeout_s, key))

    def _learnt_s(self, kind: str) -> float | None:
        """None before the first answer of a kind: nobody knows yet what is long."""
        longest_s = self._longest_s.get(kind)
        return None if longest_s is None else max(LEAST_DEADLINE_S, PATIENCE * longest_s)

    def _is_long(self, key: Key, now_s: float) -> bool:
        """Whether unmeasured work has taken too long, by what others have taken since."""
        learnt_s = self._learnt_s(self._outstanding[key].work.kind)
        return learnt_s is not None and now_s >= self._since_s[key] + AT_FIRST * learnt_s

    def _left(self, worker: str, cause: Cause, reason: str, hung: int | None = None) -> list[Event]:
        """The ends of its assignments, then its own. What it left of their outputs, and of the work that it hung in,
        goes too: another worker shall be first again."""
        tell = log.info if reason == NOT_WANTED else log.warning
        tell("worker_left", worker=worker, cause=cause.value, reason=plain(reason, REASON))
        peer = self._peers.pop(worker)
        self._members.discard(worker)
        if peer.shares:
            self._values.abandon(peer.process.hex())
        failure = Failure(cause, f"{worker} is gone: {reason}")
        if cause is not Cause.PREEMPTED and ended_itself(end := self._end_of(peer)):  # as it would on others too
            failure = Failure(Cause.USER_ERROR, f"an exit: its process {end}")
        lost = [self._outstanding[key] for key in self._queues[worker]]
        ids = {str(work_id) for work_id in (hung, *(assignment.work.id for assignment in lost))}
        self._values.remove([name for name in self._values.names() if name.partition(".")[0] in ids])
        waited = Failure(Cause.PREEMPTED, f"{worker} is gone, and had not begun it")
        failures = [*([failure] if hung is None else []), *[waited] * len(lost)]
        ends: list[Event] = [*map(self._failed, lost, failures)]
        control = [item for item in self._outstanding.values() if item.worker == worker]
        ends += [self._failed(item, waited if lost else failure) for item in control]
        del self._queues[worker]
        return [*ends, Left(worker, cause)]

    def _fail_silent(self) -> list[Event]:
        """Give up the part that silent members have in the exchange."""
        if not self._members or self._now_s() < self._next_check_s:
            return []
        self._next_check_s = self._now_s() + self._silence.interval_s
        silent = self._silence.check({worker: self._peers[worker].heard_s for worker in self._members})
        events: list[Event] = []
        for key, item in list(self._outstanding.items()) if silent else ():
            work, worker, _ = item
            if worker in silent and work.kind != JOIN and (work.counts in CONTROL or RESIDENT in work.params):
                self._peers[worker].give_up(key)
                events.append(self._failed(item, Failure(Cause.SILENT, f"{worker} stopped sending heartbeats")))
        return events

    def _end_of(self, peer: Peer) -> str:
        """How its process ended, "" if nobody knows; of one that was launched the word comes soon after the silence."""
        with self._word:
            if self._launcher is not None and not peer.site:
                self._word.wait_for(lambda: peer.worker in self._ends, NODE_ANSWER_S)
            return self._ends.pop(peer.worker, "")

    def _overdue(self) -> list[Event]:
        """The ends of work that took too long. Code that hangs is ended only with its process; a worker that nobody
        launched can but be asked to leave it, and what it still says is dropped."""
        now_s = self._now_s()
        late: list[Assignment] = []
        while self._due and self._due[0][0] <= now_s:
            _, key = heappop(self._due)
            if key in self._unmeasured and not self._is_long(key, now_s):
                heappush(self._due, (now_s + LEAST_DEADLINE_S, key))
            elif key in self._outstanding:
                late.append(self._outstanding[key])
        events: list[Event] = [self._failed(item, Failure(Cause.TIMEOUT, "no answer in time")) for item in late]
        for work, worker, attempt in late:
            if worker not in self._peers:
                continue  # it hung in control work too
            if self._launcher is None or self._peers[worker].site:
                self._peers[worker].give_up((work.id, attempt))
            else:
                self._launcher.end(worker)
                events += self._left(worker, Cause.TIMEOUT, f"it hung in {work.kind} {work.id}", work.id)
        return events

    def _failed(self, assignment: Assignment, failure: Failure) -> Result:
        work, worker, attempt = assignment
        self._forget((work.id, attempt))
        return Result(work.id, attempt, worker, {}, {}, 0.0, self._now_s(), failure)

    def _forget(self, key: Key) -> None:
        if (assignment := self._outstanding.pop(key, None)) is None:
            return  # another engine's, after a resume
        del self._since_s[key]
        self._cancelled.discard(key)
        self._unmeasured.discard(key)
        if assignment.work.counts in CONTROL:
            return
        queue = self._queues[assignment.worker]
        was_at_it = next(iter(queue)) == key
        del queue[key]
        if was_at_it and queue:
            self._begins(next(iter(queue)))

    def _now_s(self) -> float:
        return monotonic() - self._zero_s


def _kept(event: Event) -> Event:
    """As it may be journalled and shown, whoever said it."""
    if not isinstance(event, Result) or event.failure is None:
        return event
    cause, message, traceback = event.failure
    return event._replace(failure=Failure(cause, plain(message), plain(traceback[-TOLD:])))


def _unfit(result: Result) -> str:
    """Figures that are none would end as such in whatever is made of them."""
    if any(len(name) > FIGURE_CHARACTERS or not name.isprintable() for name in result.metrics):
        return f"a figure is named by more than {FIGURE_CHARACTERS} characters, or by some that cannot be printed"
    return ", ".join(f"its {name} is {value}" for name, value in result.metrics.items() if not isfinite(value))
