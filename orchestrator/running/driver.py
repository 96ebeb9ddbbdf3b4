"""A real run's engine: each wake is journalled before it is handled, and values live while they are needed."""

from __future__ import annotations

import gc
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, field
from threading import Lock
from time import monotonic
from typing import Any, NamedTuple, Protocol

from orchestrator.core import Core
from orchestrator.core.protocols import Journal, Observer, Pool, Values
from orchestrator.core.records import NOTHING, Actions, Assignment, Counts, Json, Late, Ref, Result, Wake
from orchestrator.errors import RunFailed
from orchestrator.journal.records import Kept, Snapshot
from orchestrator.journal.snapshots import to_json
from orchestrator.pools.turns import turns
from orchestrator.values.needed import exported, held, lasting, remembered, roots, unfinished
from trainers.weights.elsewhere import is_elsewhere

SNAPSHOTS_KEPT = 3
COLLECT_EVERY = 100_000  # objects made and not freed
SLACK = 8  # values are swept when they may be an eighth more than are held, or one: so a sweep costs O(1) a value


class SnapshotStore(Protocol):
    """Where snapshots are kept."""

    def save(self, wakes: int, state: Json, checksums: Mapping[Ref, str]) -> Snapshot: ...


class _PendingSnapshot(NamedTuple):
    """A state whose values are being written. position: of the journal then. written: gives the seconds that took."""

    wakes: int
    position: int
    state: Json
    needed: set[Ref]
    written: Future[float]


def run_now(job: Callable[[], Any]) -> Future[Any]:
    """Do a job in the calling thread."""
    future: Future[Any] = Future()
    future.set_result(job())
    return future


@dataclass(slots=True)
class Engine:
    """All that one engine of a run owns.

    snapshot_due: asked after each closed round, when few values are held, unless a snapshot is being written.
    snapshot_taken: told after each, with the run's clock and the seconds that it took.
    background: does the slow parts of a snapshot, such as `ThreadPoolExecutor.submit`. Its owner waits for them.
    """

    core: Core
    pool: Pool
    journal: Journal
    values: Values
    snapshots: SnapshotStore
    snapshot_due: Callable[[Wake], bool]
    observers: Sequence[Observer] = field(default=())
    snapshot_taken: Callable[[float, float], None] = lambda now_s, took_s: None
    background: Callable[[Callable[[], Any]], Future[Any]] = run_now
    _pending: _PendingSnapshot | None = None
    _deleting: Future[None] | None = None
    _storing: Lock = field(default_factory=Lock)  # so that no value is deleted between its write and its entry in _kept
    _kept: deque[set[Ref]] = field(default_factory=lambda: deque(maxlen=SNAPSHOTS_KEPT))  # for a resume from each
    _alive: set[Ref] = field(default_factory=set)  # values that this engine knows of and has not released
    _held: int = 0  # of them, when they were swept last
    _used: set[Ref] = field(default_factory=set)  # by work that was given since the last snapshot
    _resting: set[Ref] = field(default_factory=set)  # held, but in storage only

    def __post_init__(self) -> None:
        self._alive = held(self.core)

    def run(self, stop: Callable[[], bool] = lambda: False) -> bool:
        """Until the core is finished (True), or `stop` says so after a wake (False). Raises RunFailed.

        A kill between any two lines loses nothing: the journal has the wake, or the pool has it again.
        """
        for wake, actions in turns(self.core, self.pool, self._handled):
            self._keep(wake, actions)
            self._show(wake, actions)
            if stop():
                break
        return self.core.finished

    def snapshot(self) -> None:
        """Make the present state durable before returning, after any snapshot that is still being written."""
        self._advance_snapshot(wait=True)
        self._begin_snapshot()
        self._advance_snapshot(wait=True)

    def _begin_snapshot(self) -> None:
        """Copy the state, and have its values written. They are immutable, so rounds can go on meanwhile."""
        began_s, needed = monotonic(), roots(self.core)
        state = to_json((self.core.state, self.core.strategy.state))
        self._kept.append(set(needed))
        self._rest(needed)
        collect = getattr(self.pool, "collect", lambda refs: None)  # values that stay on other hosts until now

        def write_values() -> float:
            collect(needed)
            self.values.persist(needed)
            self.journal.sync()
            return monotonic() - began_s

        written = self.background(write_values)
        self._pending = _PendingSnapshot(self.core.state.wakes, self.journal.position, state, needed, written)

    def _advance_snapshot(self, *, wait: bool = False) -> None:
        """Once the values are written, write the state, then its record; then delete what older snapshots needed.

        The record alone makes a snapshot count, so a kill at any point before it leaves the earlier ones as they were.
        """
        if (pending := self._pending) is not None and (wait or pending.written.done()):
            written_s, began_s = pending.written.result(), monotonic()
            record = self.snapshots.save(pending.wakes, pending.state, self.values.checksums(pending.needed))
            self.journal.append(record._replace(lag=self.journal.position - pending.position))
            self._pending, self._held = None, 0  # the next sweep releases what only this snapshot held
            if len(self._kept) == SNAPSHOTS_KEPT:  # before that, snapshots of an earlier engine may need others
                self._deleting = self.background(self._delete_unneeded)
            self.snapshot_taken(self.core.state.now_s, written_s + monotonic() - began_s)
        if self._deleting is not None and (wait or self._deleting.done()):
            self._deleting.result()
            self._deleting = None

    def _delete_unneeded(self) -> None:
        with self._storing:
            self.values.retain(set().union(*self._kept))

    def _rest(self, needed: set[Ref]) -> None:
        """What no work has used from one snapshot to the next lies in storage, and leaves memory until some does: what
        a client remembers who is asked once in a thousand rounds."""
        if len(self._kept) > 1:
            busy = self._used.union(*(work.inputs.values() for work in unfinished(self.core)))
            idle = (needed & self._kept[-2]) - busy - self._resting
            self.values.release(idle)
            self._resting = (self._resting & needed) | idle
        self._used = set()

    def _rouse(self, submitted: Sequence[Assignment]) -> None:
        """Has what this work needs in memory, where workers look."""
        used = {ref for assignment in submitted for ref in assignment.work.inputs.values()}
        for ref in used & self._resting:
            self.values.get(ref)
        self._resting -= used
        self._used |= used

    def _handled(self, wake: Wake) -> Actions:
        if refs := lasting(self.core, wake):
            self.values.keep(refs)
        elif refs := [*self._of_others(wake), *exported(self.core, wake)]:
            with self._storing:
                self.values.persist(refs)
                if self._kept:
                    self._kept[-1].update(refs)
        if refs:
            self.journal.append(Kept(self.values.checksums(refs)))
        self.journal.append(wake._replace(decisions=self.core.state.decisions))
        try:
            actions = self.core.handle(wake)
        except RunFailed:
            self._show(wake, NOTHING)
            raise
        self._rouse(actions.submit)
        return actions

    def _of_others(self, wake: Wake) -> list[Ref]:
        """What came with a value that stayed with its worker, and without that could not be made again: a resume from
        the last snapshot needs it."""
        parted = [result for result, own in remembered(self.core, wake) if is_elsewhere(self.values.get(own))]
        return [ref for result in parted for ref in result.outputs.values()]

    def _show(self, wake: Wake, actions: Actions) -> None:
        for observer in self.observers:
            observer.seen(wake, actions)

    def _keep(self, wake: Wake, actions: Actions) -> None:
        """Lets go of what nobody can ask for any more. A value whose result is still on its way is nobody's garbage."""
        for event in wake.events:
            if isinstance(event, Result):
                self._alive.update(event.outputs.values())
        self._advance_snapshot()
        if actions.closed:
            if len(self._alive) > self._held + self._held // SLACK:
                needed = held(self.core).union(self._pending.needed if self._pending else ())
                self.values.release(self._alive - needed)
                self._alive &= needed
                self._held = len(self._alive)
            if self._pending is None and self._deleting is None and self.snapshot_due(wake):
                self._begin_snapshot()
                self._advance_snapshot()


def interrupted(core: Core) -> list[int]:
    """Ids of work that is out, though it was cancelled: its round is over, or waits for what it has."""
    state = core.state
    out = [flight.work for flight in state.placement.flights.values() if flight.work.counts is Counts.QUORUM]
    late = [work.id for work in out if work.late is Late.INTERRUPT and state.awaiting(work) is None]
    rung = [id_ for round_ in state.rounds.values() if round_.rung and not round_.met for id_ in round_.pending]
    return sorted([*late, *rung])


def reconcile(core: Core, pool: Pool) -> None:
    """After a resume: tells the pool what the core believes to be out and who is there, and again what it cancelled."""
    state = core.state
    out = [Assignment(flight.work, flight.worker, flight.number) for flight in state.placement.flights.values()]
    pool.reconcile(out, list(state.placement.workers), state.wakes, state.now_s)
    pool.cancel(interrupted(core))


@contextmanager
def frozen_collector() -> Iterator[None]:
    """What is alive already is not walked by collections of the loop's garbage; and those are rare, as cycles are."""
    thresholds = gc.get_threshold()
    gc.collect()
    gc.freeze()
    gc.set_threshold(COLLECT_EVERY, *thresholds[1:])
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)
        gc.unfreeze()
