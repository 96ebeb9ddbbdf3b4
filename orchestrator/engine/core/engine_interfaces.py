"""The engine's interfaces. Each has one contract suite in tests/contract/ for all its implementations.

All methods are called from the engine's main thread. An implementation hides any threads or processes it owns.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from ripieno.orchestrator.engine.core.messages import (
    Actions,
    Assignment,
    Decision,
    EventBatch,
    Evidence,
    Model,
    Order,
    Ref,
    Row,
    Work,
    WorkerAvailability,
    WorkResult,
)
from ripieno.orchestrator.errors import OrderRefused

if TYPE_CHECKING:
    from ripieno.orchestrator.engine.journal.records import Record
    from ripieno.trainers.tensors.safetensors_encoding import Tensors


class Strategy(Protocol):
    """A verb's ask/tell logic. Pure: it sees references, metrics and names, never tensors, clocks, files or Ray.

    A strategy inherits from this class, which gives it the defaults of the optional members.
    """

    state: Any
    """All mutable state, as a msgspec struct or a tuple of them. A snapshot saves this and nothing else."""

    def ask(self, idle: WorkerAvailability) -> Sequence[Work]:
        """Return new work, with ids counting up from 0.

        Called after every event batch and `tell`, even if no worker is idle.
        """

    def tell(self, results: Sequence[WorkResult]) -> Sequence[Row]:
        """Take the results due since the last call, in arrival order, and return metrics to log.

        QUORUM results are due when their quorum is met. ASIDE and REQUIRED results, late KEEP results and permanent
        failures are due at once.
        """

    @property
    def finished(self) -> bool: ...

    @property
    def model(self) -> Model | None:
        """The model that the run would deliver now, or None if there is none yet."""

    @property
    def final_metrics(self) -> Mapping[str, float] | None:
        """Whole-split metrics of exactly `model`, named `<split>_<name>`; None while the model may still change.

        They are complete once the strategy is finished.
        """

    def list_live_refs(self) -> Iterable[Ref]:
        """Return all references that may still be used: the roots of garbage collection and of snapshots."""

    # -- optional members -------------------------------------------------------------------------------------------

    can_stop: bool = False
    """It implements `stop`. Otherwise a request to stop interrupts the run."""

    def may_ask(self, worker: str) -> bool:
        """Return True if the open round may still pin quorum work to this worker.

        Also True for a worker that was already asked and would be asked again if its work were lost: the core tracks
        asked workers itself, and calls this before it reports a loss.
        """
        return False

    @property
    def signals(self) -> Mapping[str, float]:
        """Statistics of the last step for the quorum; see `Evidence.signals`."""
        return {}

    def stop(self) -> None:
        """Finish as soon as there is a model. Called once, for `EventBatch.stop`."""
        return

    def steer(self, order: Order, now_s: float) -> str:
        """Apply one of `EventBatch.orders` and describe its effect, or raise OrderRefused and change nothing."""
        raise OrderRefused("only a search can be steered")

    def add_actions(self, actions: Actions) -> None:
        """Add the cancellations and the rounds of leases. Called once per event batch, after the last `ask`."""
        return

    def save_worker_state(self) -> None:
        """Copy the state that only workers hold to the engine. Called for `EventBatch.drain`."""
        return

    @property
    def is_saving_worker_state(self) -> bool:
        """True until that copy is complete. The engine's snapshot waits for it."""
        return False

    @property
    def needed_workers(self) -> int | None:
        """The number of workers below which the run waits, in place of `min_workers`."""
        return None

    @property
    def wanted_workers(self) -> int | None:
        """The most workers that it has work for now, or None for any number. An elastic run releases the others."""
        return None

    @property
    def excluded_until_s(self) -> Mapping[str, float]:
        """The workers that do not count toward that number, with the end of each exclusion."""
        return {}

    @property
    def waits_for_retries(self) -> bool:
        """True if a round waits for data that has missed a quorum before; see `Evidence.retries`."""
        return False

    def list_idle_refs(self) -> Iterable[Ref]:
        """Return those live references whose values may stay in storage after a resume."""
        return ()


class Quorum(Protocol):
    """A rule for how many results close a round. It must be pure: equal evidence gives an equal decision."""

    def decide(self, evidence: Evidence) -> Decision:
        """Decide how many results the round waits for.

        Called at a round's first result, and again when membership changes or one of its work items is given up. Some
        present workers may never get work, so a round also ends when all requested results have arrived.

        Args:
            evidence: State of the round and recent timings. At least one worker is present.

        Returns:
            The number of results to wait for, with an explanation and an optional deadline.
        """


class Pool(Protocol):
    """A transport for assignments and results. The core decides placement; the pool only delivers."""

    def submit(self, assignments: Sequence[Assignment]) -> None: ...

    def cancel(self, work_ids: Sequence[int]) -> None:
        """Cancel work on a best-effort basis. Each assignment still ends in exactly one Result."""

    def wait(self, deadline_s: float | None) -> EventBatch:
        """Block until an event arrives or the deadline on this pool's clock passes, and return all pending events.

        None means no deadline. `EventBatch.now_s` never decreases, even across a resume.
        """

    def reconcile(
        self, outstanding: Sequence[Assignment], present: Sequence[str], batches_handled: int, now_s: float
    ) -> None:
        """Make the pool agree with the journal after a resume.

        A pool that survived redelivers every event batch after the first `batches_handled`, and submits any of
        `outstanding` that it never received. A new pool's first batch reports each of `outstanding` as PREEMPTED and
        each of
        `present` (the workers connected according to the journal) as Left. The clock continues from `now_s`, the
        journal's last time.
        """

    def interrupt(self) -> None:
        """Make a blocked `wait` return at once without events. Safe to call from a signal handler."""

    def close(self) -> None: ...


class Values(Protocol):
    """A store of immutable tensors, addressed by reference."""

    def put(self, ref: Ref, value: Tensors) -> None:
        """Store a value. Repeating it with equal bytes is a no-op; different bytes raise ValueConflict."""

    def allocate(self, like: Tensors) -> Tensors:
        """Allocate uninitialized tensors with the names, shapes and dtypes of `like`.

        Fill them, `put` them once and do not modify them afterward. The store then avoids a copy where it can.
        """

    def get(self, ref: Ref) -> Tensors:
        """Return a value, which must not be modified. Raise ValueMissing if there is none."""

    def persist(self, refs: Collection[Ref]) -> None:
        """Write values to durable storage. Each reference is written once."""

    def keep(self, refs: Collection[Ref]) -> None:
        """Persist values for the lifetime of the run folder, exempt from `retain`. The latest bytes win."""

    def checksums(self, refs: Collection[Ref]) -> Mapping[Ref, str]:
        """Return the checksums of the persisted or kept values among `refs`, for the next engine to verify."""

    def register_checksums(self, checksums: Mapping[Ref, str]) -> None:
        """Register the checksums recorded by an earlier engine. Other values found in storage are not trusted."""

    def release(self, refs: Collection[Ref]) -> None:
        """Free values from memory; persisted ones remain readable. Unknown references are ignored."""

    def trim(self) -> None:
        """Return the memory of released values to the system, instead of keeping it for new ones."""

    def retain(self, keep: Collection[Ref]) -> None:
        """Delete all persisted values except `keep`."""

    def __contains__(self, ref: object) -> bool: ...


class Journal(Protocol):
    """The append-only log of a run's event batches. One engine writes it at a time."""

    @property
    def position(self) -> int:
        """The position of the next record."""

    def append(self, record: Record) -> None:
        """Append a record. It survives SIGKILL on return, and power loss after the next `sync`."""

    def records(self, since: int = 0) -> Iterator[Record]:
        """Iterate over the records from position `since`, counted from 0."""

    def sync(self) -> None: ...
    def close(self) -> None: ...


class Observer(Protocol):
    """A listener such as the tracker or live view. It must not block or raise."""

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        """Observe an event batch and its actions. The batch at which a run fails is observed with no actions."""
