"""The engine's event loop: journals each event batch before acting on it, takes snapshots and frees unused values."""

from __future__ import annotations

import gc
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, field
from threading import Lock
from time import monotonic
from typing import Any, Literal, NamedTuple, Protocol

from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.engine_interfaces import Journal, Observer, Pool, Values
from ripieno.orchestrator.engine.core.messages import (
    GRACE,
    NO_ACTIONS,
    Actions,
    Assignment,
    Counts,
    EventBatch,
    Json,
    Late,
    Order,
    Ref,
    Result,
)
from ripieno.orchestrator.engine.journal.records import Kept, Snapshot
from ripieno.orchestrator.engine.journal.snapshots import SnapshotWeights, to_json
from ripieno.orchestrator.engine.tensor_store.garbage_collection_roots import (
    find_exported_refs,
    find_idle_refs,
    find_irreplaceable_refs,
    find_live_refs,
    find_loaded_refs,
    find_root_refs,
    find_stateful_results,
    iter_current_results,
    iter_unfinished_work,
)
from ripieno.orchestrator.engine.tensor_store.memory_budget import MemoryBudget
from ripieno.orchestrator.engine.worker_pools.event_loop import run_event_loop
from ripieno.orchestrator.errors import RunFailed, ValueMissing
from ripieno.orchestrator.runs.lifecycle.garbage_collection import collect_rarely
from ripieno.trainers.weights.worker_local_tensor_placeholder import is_remote_ref

SNAPSHOTS_KEPT = 3
MAX_IMMORTAL_OBJECTS = 10_000  # Python 3.12 counts a few hundred as frozen
SWEEP_SLACK = 8  # sweep once live values have grown by 1/8, for amortized O(1) cost per value
STEP_KINDS = ("gradient", "aggregate", "local_steps")  # each step replaces their values, so those stay in memory


class SnapshotStore(Protocol):
    """Storage for snapshots."""

    def save(
        self, batches: int, state: Json, checksums: Mapping[Ref, str], weights: SnapshotWeights | None, position: int
    ) -> Snapshot: ...


class Outcomes(Observer, Protocol):
    """An observer that stores what it sees."""

    def sync(self) -> None: ...


class _PendingSnapshot(NamedTuple):
    """A snapshot whose values are still being written.

    Attributes:
        position: Journal position when the state was copied.
        written: Resolves to the write time in seconds, or to None if a value was lost with its worker.
    """

    batches: int
    position: int
    state: Json
    needed: set[Ref]
    kept_before: deque[set[Ref]]
    written: Future[float | None]
    weights: SnapshotWeights | None


def run_now(job: Callable[[], Any]) -> Future[Any]:
    """Run a job in the calling thread and return a completed future."""
    future: Future[Any] = Future()
    future.set_result(job())
    return future


@dataclass(slots=True)
class Engine:
    """The event loop of one run and the resources it uses.

    Attributes:
        snapshot_due: Polled after each closed round, when few values are live, unless a snapshot is in progress.
        snapshot_taken: Called after each snapshot with the run clock and the snapshot's duration.
        background: Runs the slow parts of a snapshot, for example `ThreadPoolExecutor.submit`. The caller joins them.
        get_stop_request: Returns the `EventBatch.stop` for the next batch.
        take_orders: Returns its `EventBatch.orders`.
        drained: Called after the snapshot that follows an `EventBatch.drain`.
        check_batch: Called before a batch is journaled. If it raises, the batch is lost as in a kill.
        outcomes: Sees each batch before its snapshot, and is synced with it.
        recover: Computes values again that the budget has lost.
    """

    core: Core
    pool: Pool
    journal: Journal
    values: Values
    snapshots: SnapshotStore
    snapshot_due: Callable[[EventBatch], bool]
    observers: Sequence[Observer] = field(default=())
    snapshot_taken: Callable[[float, float], None] = lambda now_s, took_s: None
    background: Callable[[Callable[[], Any]], Future[Any]] = run_now
    get_stop_request: Callable[[], str] = str
    drained: Callable[[], None] = lambda: None
    check_batch: Callable[[EventBatch], None] = lambda batch: None
    outcomes: Outcomes | None = None
    name_weights: Callable[[], SnapshotWeights | None] = lambda: None
    budget: MemoryBudget | None = None
    recover: Callable[[Collection[Ref]], None] = lambda refs: None
    take_orders: Callable[[], Sequence[Order]] = tuple
    _drain: Literal["", "noticed", "saving"] = ""
    _pending: _PendingSnapshot | None = None
    _deleting: Future[None] | None = None
    _storing: Lock = field(default_factory=Lock)  # prevents deleting a value between its write and its entry in _kept
    # values of each retained snapshot
    _kept: deque[set[Ref]] = field(default_factory=lambda: deque(maxlen=SNAPSHOTS_KEPT))
    _alive: set[Ref] = field(default_factory=set)  # values not yet released
    _swept_size: int = 0  # len(_alive) after the last sweep
    _has_dead_values: bool = False  # and the budget is exceeded
    _used: set[Ref] = field(default_factory=set)  # inputs of work submitted since the last snapshot
    _evicted: set[Ref] = field(default_factory=set)  # still needed, but evicted from memory to storage
    _loaded: set[Ref] = field(default_factory=set)  # copied into a replica, and evicted once a snapshot has them

    def __post_init__(self) -> None:
        self._alive, self._evicted = find_live_refs(self.core), find_idle_refs(self.core, self.values)

    def run(self, stop: Callable[[], bool] = lambda: False) -> bool:
        """Run until the core finishes (return True) or `stop` is set (return False). Raises RunFailed.

        A kill between any two lines loses nothing: either the journal has the event batch or the pool redelivers it.
        """
        for observer in self.observers:
            if start_clock := getattr(observer, "start_clock", None):  # a view shows the time before the first batch
                start_clock(self.core.state.now_s)
        for batch, actions in run_event_loop(self.core, self.pool, self._journal_and_handle, self.take_orders):
            if self.outcomes:
                self.outcomes.observe(batch, actions)
            self._manage_values(batch, actions)
            self._show(batch, actions)
            if stop():
                break
        return self.core.finished

    def finish_gracefully(self) -> bool:
        """After a stop, cancel the work that has a grace period and await it. Returns and raises as `run`."""
        attempts = self.core.state.placement.attempts
        if graceful := {work_id for work_id, attempt in attempts.items() if GRACE in attempt.work.params}:
            self.pool.cancel(sorted(graceful))
            self.run(lambda: graceful.isdisjoint(attempts))
        return self.core.finished

    def snapshot(self) -> None:
        """Finish any pending snapshot, then write a snapshot of the current state and wait for it."""
        self._advance_snapshot(wait=True)
        self._begin_snapshot(is_last=True)
        self._advance_snapshot(wait=True)

    def _begin_snapshot(self, *, is_last: bool = False) -> None:
        """Copy the state and start writing its values. Values are immutable, so rounds continue meanwhile."""
        self._recover_spilled()
        began_s, needed = monotonic(), find_root_refs(self.core)
        state = to_json((self.core.state, self.core.strategy.state))
        weights = self.name_weights()
        kept_before = self._kept.copy()
        self._kept.append(set(needed))
        self._loaded &= needed
        self._evict_idle(needed)
        collect = getattr(
            self.pool, "collect", lambda refs: ()
        )  # fetches values from other hosts, and returns lost ones

        def write_values() -> float | None:
            if collect(needed):
                return None
            try:
                self.values.persist(needed)
            except ValueMissing:
                if self.budget is None or is_last:
                    raise
                return None  # a spilled file was deleted meanwhile
            self.journal.sync()
            if self.outcomes:
                self.outcomes.sync()
            return monotonic() - began_s

        written = self.background(write_values)
        self._pending = _PendingSnapshot(
            self.core.state.batches_handled, self.journal.position, state, needed, kept_before, written, weights
        )

    def _advance_snapshot(self, *, wait: bool = False) -> None:
        """Once the values are written, write the state and its journal record, then delete unneeded values.

        A snapshot counts only once its record is written, so an earlier kill leaves the previous snapshots intact.
        """
        if (pending := self._pending) is not None and (wait or pending.written.done()):
            written_s, began_s = pending.written.result(), monotonic()
            if written_s is None:  # the next one is taken once the value has been recomputed
                if pending.kept_before:
                    pending.kept_before[-1].update(self._kept[-1])  # includes the values stored since it began
                self._pending, self._kept = None, pending.kept_before
                return
            record = self.snapshots.save(
                pending.batches,
                pending.state,
                self.values.checksums(pending.needed),
                pending.weights,
                pending.position,
            )
            self.journal.append(record._replace(lag=self.journal.position - pending.position))
            self._pending, self._swept_size = None, 0  # the next sweep releases what only this snapshot held
            if stored := self._loaded & pending.needed:
                self._loaded -= stored
                self._evict(stored.difference(*(work.inputs.values() for work in iter_unfinished_work(self.core))))
            if len(self._kept) == SNAPSHOTS_KEPT:  # until then, an earlier engine's snapshots may need other values
                self._deleting = self.background(self._delete_unneeded)
            self.snapshot_taken(self.core.state.now_s, written_s + monotonic() - began_s)
            if self._drain == "saving":
                self._drain = ""
                self.drained()
        if self._deleting is not None and (wait or self._deleting.done()):
            self._deleting.result()
            self._deleting = None

    def _delete_unneeded(self) -> None:
        with self._storing:
            self.values.retain(set[Ref]().union(*self._kept))

    def _evict_idle(self, needed: set[Ref]) -> None:
        """Evict values that no work used since the previous snapshot, such as the state of rarely sampled clients."""
        if len(self._kept) > 1:
            busy = self._used.union(*(work.inputs.values() for work in iter_unfinished_work(self.core)))
            idle = (needed & self._kept[-2]) - busy - self._evicted
            self.values.release(idle)
            self._evicted = (self._evicted & needed) | idle
        self._used = set()

    def _evict(self, refs: Collection[Ref]) -> None:
        """Free the memory of stored values that only a worker that has lost its replica reads."""
        self.values.release(refs)
        self.values.trim()
        self._evicted.update(refs)

    def _reload_inputs(self, submitted: Sequence[Assignment]) -> None:
        """Load evicted inputs of the submitted work back into shared memory."""
        used = {ref for assignment in submitted for ref in assignment.work.inputs.values()}
        for ref in used & self._evicted:
            self.values.get(ref)
        self._evicted -= used
        self._used |= used

    def _recover_spilled(self, refs: Iterable[Ref] | None = None) -> None:
        """If one of these values has lost its file, compute all lost ones again that are needed. Raises RunFailed."""
        if self.budget and self.budget.find_lost(refs):
            self.values.release(lost := self.budget.find_lost())
            if needed := find_live_refs(self.core).intersection(lost):
                self.recover(needed)

    def _list_budgeted_outputs(self, batch: EventBatch) -> list[Ref]:
        """Return the outputs in an unhandled event batch that the budget may move."""
        results = iter_current_results(self.core, batch)
        return [ref for work, result in results if work.kind not in STEP_KINDS for ref in result.outputs.values()]

    def _keep_budget(self, budget: MemoryBudget, outputs: Sequence[Ref], submitted: Sequence[Assignment]) -> None:
        """Move values to disk before new work maps them. What a worker is reading would stay in memory anyway."""
        works = [assignment.work for assignment in submitted]
        inputs = (ref for work in works if work.kind not in STEP_KINDS for ref in work.inputs.values())
        budget.note_use([*outputs, *inputs])
        if budget.is_exceeded:
            dead = self._alive.union(outputs) - self._find_needed()
            new = {work.id for work in works}
            running = (attempt.work for attempt in self.core.state.placement.attempts.values())
            budget.enforce(dead.union(*(work.inputs.values() for work in running if work.id not in new)))
            self._has_dead_values = bool(dead)

    def _find_needed(self) -> set[Ref]:
        return find_live_refs(self.core).union(self._pending.needed if self._pending else ())

    def _journal_and_handle(self, batch: EventBatch) -> Actions:
        self.check_batch(batch)
        shards: list[Ref] = []
        if not self.core.state.stopped_by and (request := self.get_stop_request()):
            batch = batch._replace(stop=request)
        if refs := find_irreplaceable_refs(self.core, batch):
            self.values.keep(refs)
        elif refs := [*self._find_unreproducible(batch), *find_exported_refs(self.core, batch)]:
            with self._storing:
                self.values.persist(refs)
                if self._kept:
                    self._kept[-1].update(refs)
            shards = [ref for ref in refs if ref.endswith(".shard")]
        if refs:
            self.journal.append(Kept(self.values.checksums(refs)))
        self._loaded.update(find_loaded_refs(self.core, batch))
        outputs = self._list_budgeted_outputs(batch) if self.budget else ()
        try:
            actions = self._decide(batch)
        except RunFailed:
            if self.outcomes:
                self.outcomes.observe(batch, NO_ACTIONS)
            self._show(batch, NO_ACTIONS)
            raise
        if shards:
            self._evict(shards)
        self._recover_spilled(ref for assignment in actions.submit for ref in assignment.work.inputs.values())
        self._reload_inputs(actions.submit)
        if self.budget:
            self._keep_budget(self.budget, outputs, actions.submit)
        return actions

    def _decide(self, batch: EventBatch) -> Actions:
        """Let the core, which has no effects, handle a batch. Journal the batch with its choices as one record."""
        decisions = self.core.state.decisions

        def append() -> None:
            choices = {**batch.choices, **self.core.choices.made}
            self.journal.append(
                EventBatch(
                    batch.now_s, batch.events, decisions, batch.stop, batch.drain, choices, batch.orders, batch.failure
                )
            )

        try:
            actions = self.core.handle(batch)
        except Exception:  # after Ctrl-C, in contrast, some choices would be missing
            append()
            raise
        append()
        return actions

    def _find_unreproducible(self, batch: EventBatch) -> list[Ref]:
        """Return outputs that a resume cannot recompute, because they depend on state kept on a remote worker."""
        diverged = [
            result for result, own in find_stateful_results(self.core, batch) if is_remote_ref(self.values.get(own))
        ]
        return [ref for result in diverged for ref in result.outputs.values()]

    def _show(self, batch: EventBatch, actions: Actions) -> None:
        for observer in self.observers:
            observer.observe(batch, actions)

    def _manage_values(self, batch: EventBatch, actions: Actions) -> None:
        """Release unreferenced values and advance snapshots. A value whose result is in transit is kept."""
        for event in batch.events:
            if isinstance(event, Result):
                self._alive.update(event.outputs.values())
        self._advance_snapshot()
        has_grown = actions.closed and len(self._alive) > self._swept_size + self._swept_size // SWEEP_SLACK
        if has_grown or self._has_dead_values:
            needed = self._find_needed()
            self.values.release(self._alive - needed)
            self._alive &= needed
            self._swept_size, self._has_dead_values = len(self._alive), False
        idle = self._pending is None and self._deleting is None
        self._drain = "noticed" if batch.drain else self._drain
        if idle and self._drain and not self.core.strategy.is_saving_worker_state:
            self._drain = "saving"
        if idle and (self._loaded or self._drain == "saving" or (actions.closed and self.snapshot_due(batch))):
            self._begin_snapshot()
            self._advance_snapshot()


def list_cancelled_work(core: Core) -> list[int]:
    """Return the IDs of outstanding work that was cancelled or asked for partial results."""
    state = core.state
    out = [attempt.work for attempt in state.placement.attempts.values() if attempt.work.counts is Counts.QUORUM]
    late = [work.id for work in out if work.late is Late.INTERRUPT and state.find_awaiting_round(work) is None]
    rung = [id_ for round_ in state.rounds.values() if round_.rung and not round_.met for id_ in round_.pending]
    return sorted([*late, *rung])


def reconcile(core: Core, pool: Pool) -> None:
    """After a resume, tell the pool about outstanding work and present workers, and repeat cancellations."""
    state = core.state
    out = [Assignment(attempt.work, attempt.worker, attempt.number) for attempt in state.placement.attempts.values()]
    pool.reconcile(out, list(state.placement.workers), state.batches_handled, state.now_s)
    pool.cancel(list_cancelled_work(core))


@contextmanager
def freeze_gc() -> Iterator[None]:
    """Exclude existing objects from garbage collection and collect rarely; the loop creates few cycles.

    Objects that are frozen already stay so. They are shared with a fork server, and a collection would copy them all.
    """
    is_shared = gc.get_freeze_count() > MAX_IMMORTAL_OBJECTS
    if not is_shared:
        gc.collect()
        gc.freeze()
    try:
        with collect_rarely():
            yield
    finally:
        if not is_shared:
            gc.unfreeze()
