"""Lineage-based recovery: values lost with an engine are recomputed from stored ones by repeating their work items."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass

from ripieno.orchestrator.engine.core.engine_interfaces import Values
from ripieno.orchestrator.engine.core.messages import GIVEN, Event, Ref, Result, Work
from ripieno.orchestrator.engine.tensor_store.garbage_collection_roots import make_reproducible
from ripieno.orchestrator.engine.worker_pools.executor_interface import Execute
from ripieno.orchestrator.errors import ValueMissing
from ripieno.trainers.weights.worker_local_tensor_placeholder import is_remote_ref


def get_producer_id(ref: Ref) -> int | None:
    """Return the ID of the work item that produced a value, or None for an input of the run."""
    return None if ref.startswith(GIVEN) else int(ref.partition(".")[0])


@dataclass(frozen=True, slots=True)
class Recomputation:
    """The work items that recompute lost values.

    Attributes:
        work_items: In ID order, which is a topological order.
        missing: The outputs that are needed, including intermediate ones.
    """

    work_items: Sequence[Work]
    missing: Collection[Ref]

    def run(
        self,
        values: Values,
        execute: Callable[[Sequence[Work], Collection[Ref]], Iterable[Ref]],
        keep: Collection[Ref],
        width: int = 1,
    ) -> None:
        """Execute the work items, and release each value outside `keep` after its last use.

        Args:
            execute: Runs independent work items, given `missing`, and returns their stored outputs.
            width: Maximum number of work items per call.
        """
        last_use = {ref: work.id for work in self.work_items for ref in work.inputs.values()}
        for wave in self._iter_waves(width):
            unused = [ref for ref in execute(wave, self.missing) if ref not in last_use]
            served = [ref for work in wave for ref in work.inputs.values() if last_use[ref] == work.id]
            values.release([ref for ref in (*served, *unused) if ref not in keep])

    def _iter_waves(self, width: int) -> Iterator[Sequence[Work]]:
        """Yield runs of consecutive work items that do not depend on each other."""
        wave: dict[int, Work] = {}
        for work in self.work_items:
            if len(wave) == width or any(get_producer_id(ref) in wave for ref in work.inputs.values()):
                yield list(wave.values())
                wave = {}
            wave[work.id] = work
        if wave:
            yield list(wave.values())


class Lineage:
    """The work items seen since the last snapshot, from which their outputs can be recomputed."""

    def __init__(self) -> None:
        self._work_items: dict[int, Work] = {}

    def record_work(self, items: Iterable[Work]) -> None:
        self._work_items.update((work.id, work) for work in items)

    def record_results(self, events: Iterable[Event]) -> None:
        """Record how each work item was actually executed, so that repeating it gives the same outputs."""
        for event in events:
            if isinstance(event, Result) and event.work_id in self._work_items:
                self._work_items[event.work_id] = make_reproducible(self._work_items[event.work_id], event)

    def __contains__(self, work_id: int) -> bool:
        return work_id in self._work_items

    def get_producer(self, ref: Ref) -> Work:
        """Return the work item that produced a value. Raises KeyError."""
        return self._work_items[get_producer_id(ref) or 0]

    def rebuild(self, targets: Collection[Ref], values: Values, execute: Execute) -> None:
        """Load or recompute the wanted values into memory, one work item at a time. Raises as `plan`."""
        self.plan(targets, values).run(values, lambda items, _: execute(items[0])[0].values(), set(targets))

    def plan(self, targets: Collection[Ref], values: Values, idle: Collection[Ref] = ()) -> Recomputation:
        """Load the wanted values that are stored into memory, and return the work that recomputes the others.

        An unreadable stored value counts as missing. So does a placeholder for a value that stayed on a worker, unless
        the placeholder itself was persisted. The `idle` values are only verified, and stay in storage.

        Raises:
            ValueMissing: A value can be neither read nor recomputed.
        """
        needed: dict[int, Work] = {}
        missing: set[Ref] = set()
        pending = []
        for ref in targets:
            if not _load(ref, values):
                pending.append(ref)
            elif ref in idle:
                values.release([ref])
        while pending:
            missing.add(ref := pending.pop())
            producer = get_producer_id(ref)
            if producer in needed:
                continue
            work = None if producer is None else self._work_items.get(producer)
            if work is None:
                values.get(ref)  # raises ValueMissing with the reason
                continue
            if work.irreplaceable:
                raise ValueMissing(
                    ref, "it cannot be recomputed, because its input data is not available on this machine"
                )
            needed[work.id] = work
            for input_ref in work.inputs.values():
                if not _load(input_ref, values):
                    pending.append(input_ref)
                elif is_remote_ref(values.get(input_ref)):
                    raise ValueMissing(
                        input_ref, "it was stored only on the worker that computed it, so this machine cannot read it"
                    )
        return Recomputation([needed[work_id] for work_id in sorted(needed)], missing)


def _load(ref: Ref, values: Values) -> bool:
    """Bring a value into memory, in place of any placeholder there, and return whether that succeeded."""
    try:
        if ref in values and is_remote_ref(values.get(ref)):
            values.release([ref])
        return ref in values and values.get(ref) is not None
    except ValueMissing:
        return False
