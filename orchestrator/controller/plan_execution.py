"""Carries out a plan as far as resources are free. A run that stops or shrinks holds its slots until it has done so."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from msgspec import structs

from ripieno.orchestrator.controller.node_pools import get_resource_kind
from ripieno.orchestrator.controller.placement_tracking import subtract_placements
from ripieno.orchestrator.controller.run_planning import Schedule
from ripieno.orchestrator.controller.run_queue import NO_PLACEMENT, Entry, Placement
from ripieno.orchestrator.controller.run_transitions import RunTransitions, get_restart_time_s
from ripieno.orchestrator.controller.scheduling.cluster_model import UNITS, Run, Slots
from ripieno.orchestrator.controller.scheduling.draft_plan import subtract_slots
from ripieno.orchestrator.controller.scheduling.free_resources import FreeResources
from ripieno.orchestrator.runs.client.run_status import Status


class PlanExecution:
    """The execution of a plan in one pass.

    Attributes:
        free: What no run holds.
    """

    def __init__(self, runs: RunTransitions, schedule: Schedule, entries: Sequence[Entry], now_s: float) -> None:
        self._runs = runs
        self._schedule = schedule
        self._entries = {entry.run: entry for entry in entries}
        self._now_s = now_s
        self.free = subtract_placements(FreeResources(schedule.cluster.nodes), entries)
        self._used = Counter[tuple[str, str]]()  # units, by account and "CPU" or "GPU"
        for entry in entries:
            if units := _count_units(entry):
                self._used[entry.account, get_resource_kind(entry.kind)] += units

    def execute(self) -> Mapping[str, Entry]:
        """Stop, resize and start runs, and return all entries by run. Raises QueueUnusable."""
        planned = self._schedule.plan.slots
        for pool, runs in self._schedule.order.items():
            for run in runs:
                entry = self._entries[run.id]
                if entry.status is Status.RUNNING:
                    entry = self._adjust(entry, run, planned.get(run.id, ()))
                elif run.id in planned or entry.placement.slots:
                    entry = self._start(entry, run, pool, planned.get(run.id, ()))
                self._entries[run.id] = entry
                if entry.status is Status.RUNNING:
                    self._runs.send_order(entry)
        return self._entries

    def _start(self, entry: Entry, run: Run, pool: str, slots: Slots) -> Entry:
        """Start a waiting run. One whose engine died keeps its slots until it may be restarted."""
        placement = Placement(run.shape, slots) if slots else NO_PLACEMENT
        if not self._take(entry, run, slots):
            return entry
        left = subtract_slots(entry.placement.slots, slots)
        self.free.release(run.shape, [slot for slot in left if slot.node in self.free.nodes])
        if slots and self._now_s >= get_restart_time_s(entry):
            return self._runs.start(entry, pool, placement, self._now_s)
        if entry.placement.slots and slots != entry.placement.slots:
            return self._runs.set_placement(entry, placement, self._now_s)
        return entry

    def _adjust(self, entry: Entry, run: Run, slots: Slots) -> Entry:
        """Preempt, resize or move a running run."""
        before = entry.placement
        if not slots:
            return self._runs.preempt(entry, self._now_s, run, self._schedule.plan)
        if slots != before.slots and not self._take(entry, run, slots):
            if len(slots) >= len(before.slots):
                return entry
            slots = subtract_slots(slots, subtract_slots(slots, before.slots))  # others may be waiting for the rest
        if slots == before.slots:
            return entry
        if (taken := run.shape.count_workers(run.slots) - run.shape.count_workers(slots)) > 0:
            entry = self._runs.book_lost_workers(entry, self._now_s, taken, self._schedule.plan.takers.get(run.id))
        releasing = subtract_slots(before.occupied, slots)
        placement = structs.replace(before, slots=slots, releasing=releasing, serial=before.serial + 1)
        return self._runs.set_placement(entry, placement, self._now_s)

    def _take(self, entry: Entry, run: Run, slots: Slots) -> bool:
        """Take the slots that a run does not hold yet, if they are free and within its quota."""
        kind = get_resource_kind(entry.kind)
        quota = self._runs.limits.get(entry.account).get_quota(kind)
        extra = max(0, run.shape.count_units(run.shape.count_workers(slots)) - _count_units(entry))
        if extra and quota is not None and self._used[entry.account, kind] + extra > quota * UNITS:
            return False
        if not self.free.try_take(run.shape, subtract_slots(slots, entry.placement.occupied)):
            return False
        self._used[entry.account, kind] += extra
        return True


def _count_units(entry: Entry) -> int:
    shape = entry.placement.shape
    return shape.count_units(max(entry.workers, entry.placement.workers)) if shape else 0
