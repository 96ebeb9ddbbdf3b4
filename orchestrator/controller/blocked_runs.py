"""The runs that wait for their parents. Until those are done, the scheduler and the autoscaler do not see them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache

from msgspec import structs

from ripieno.orchestrator.controller.run_queue import Entry, Queue
from ripieno.orchestrator.controller.run_transitions import RunTransitions
from ripieno.orchestrator.controller.waiting_reasons import format_names
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.runs.client.run_status import HALTED, Status, explain_halted_parent
from ripieno.orchestrator.runs.replay.parent_runs import explain_unfinished


def review_blocked_runs(entries: Sequence[Entry], queue: Queue, runs: RunTransitions, now_s: float) -> list[Entry]:
    """Unblock the runs whose parents are done, store why the others wait, and return the updated entries."""
    blocked = [entry for entry in entries if entry.is_blocked and entry.status is Status.WAITING]
    if not blocked:
        return [*entries]
    updated = {entry.run: entry for entry in entries}
    statuses = {entry.run: entry.status for entry in entries}
    parents = {name for entry in blocked for name in entry.after}
    statuses |= queue.read_statuses(parents - statuses.keys())
    explain_folder = cache(lambda name: explain_unfinished(queue.state / name))
    for name in parents:
        if statuses.get(name) in HALTED and not explain_folder(name):  # it was resumed without a controller
            statuses[name] = Status.DONE
    reasons = {}
    for entry in blocked:
        lost = next((name for name in entry.after if name not in statuses and explain_folder(name)), "")
        pending = {name: statuses[name] for name in entry.after if statuses.get(name, Status.DONE) is not Status.DONE}
        if lost and not RunFolder(queue.state / entry.run).journal.exists():
            why = f"its parent {lost} {explain_folder(lost)}; submit {lost} again, and then resume this run"
            updated[entry.run] = runs.fail(entry, now_s, why)
        elif not pending:  # the wait for resources, which `schedule.max_wait_h` limits, begins now
            updated[entry.run] = runs.update(entry, is_blocked=False, why="", since_s=now_s)
        elif (why := _explain_block(pending)) != entry.why:
            reasons[entry.run] = why
            updated[entry.run] = structs.replace(entry, why=why)
    queue.explain(reasons)
    return [*updated.values()]


def _explain_block(pending: Mapping[str, Status]) -> str:
    return explain_halted_parent(pending) or f"waits for {format_names(pending)}"
