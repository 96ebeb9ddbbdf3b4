"""Resolution of the runs that a submission names, and of those that it must wait for: its parents."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from graphlib import CycleError, TopologicalSorter
from math import inf
from pathlib import Path
from typing import Any

from ripieno.orchestrator.controller.run_queue import Entry, Queue
from ripieno.orchestrator.engine.storage.run_folder import STAGE_NAME_PATTERN, RunFolder
from ripieno.orchestrator.engine.storage.run_lookup import LAST, NoSuchRun, find_run
from ripieno.orchestrator.errors import RipienoError
from ripieno.orchestrator.records.stored_trials import read_stored_trials
from ripieno.orchestrator.runs.client.errors import Refused
from ripieno.orchestrator.runs.client.run_status import FINISHED_STATUSES, Status
from ripieno.orchestrator.runs.replay.parent_runs import UNKNOWN, explain_unfinished, explain_unreadable
from ripieno.orchestrator.spec.run_references import AFTER, RunReference, list_references, rename_runs

MAX_PARENTS = 200


def resolve_references(data: Mapping[str, Any], queue: Queue, user: str, run: str, *, is_remote: bool) -> Any:
    """Return the spec of `run` with `last` replaced by the user's previous submission.

    In a local user's spec, this applies only to `schedule.after`. Elsewhere, `last` is the newest run at the start.

    Raises:
        Refused: There is no such submission, or a name would match a colleague's run as a prefix.
    """

    def resolve(reference: RunReference) -> str:
        if not is_remote and reference.keys != AFTER:
            return reference.run
        if reference.run != LAST:
            _require_unambiguous(queue, user, reference.run, str(reference))
            return reference.run
        if previous := _find_previous(queue, user, run, reference.verb):
            return previous
        raise Refused(
            f"{reference} cannot be used, because {user} has no earlier run that `{LAST}` could refer to; give a "
            "run's name instead"
        )

    return rename_runs(data, resolve)


def find_parents(entry: Entry, submitted: Mapping[str, Entry], queue: Queue) -> tuple[str, ...]:
    """Return the parents of one of the runs that are `submitted` together. Raises Refused."""
    references = list_references(entry.spec)
    if (count := sum(reference.keys == AFTER for reference in references)) > MAX_PARENTS:
        raise Refused(f"schedule.after names {count:,} runs; name at most {MAX_PARENTS}")
    parents = (_find_parent(reference, entry.run, submitted, queue) for reference in references)
    return tuple(dict.fromkeys(filter(None, parents)))


def sort_parents_first(submitted: Mapping[str, Entry], queue: Queue) -> list[str]:
    """Return the names of the submitted runs, with each after its parents. Raises Refused if there is a cycle."""
    parents = {name: entry.after for name, entry in submitted.items()}
    unvisited = [name for names in parents.values() for name in names]
    while unvisited:
        if (name := unvisited.pop()) not in parents:
            entry = queue.find(name)
            parents[name] = entry.after if entry and entry.status is not Status.DONE else ()
            unvisited.extend(parents[name])
    try:
        return [name for name in TopologicalSorter(parents).static_order() if name in submitted]
    except CycleError as error:
        first, *others = reversed(error.args[1])
        cycle = f"{first} waits for {', which waits for '.join(others)}"
        raise Refused(f"the dependencies form a cycle: {cycle}. Remove one of them") from None


def _find_parent(reference: RunReference, run: str, submitted: Mapping[str, Entry], queue: Queue) -> str:
    """Return the run that a reference makes `run` wait for, or ""."""
    is_explicit = reference.keys == AFTER
    if reference.run == LAST:
        return ""
    parent = _find_entry(reference, submitted, queue)
    if parent is None and not is_explicit:
        with suppress(NoSuchRun):
            reference = reference._replace(run=find_run(queue.state, reference.run).name)
            parent = _find_entry(reference, submitted, queue)
    folder = queue.state / reference.run
    if why := explain_unreadable(folder):
        raise Refused(f"{reference} names a run that {why}; ask its owner for access")
    if parent is None:
        if not folder.exists() and (is_explicit or len(submitted) > 1):
            raise Refused(f"{reference} names a run that {UNKNOWN}; give a full name from `ripieno list`")
        if is_explicit and (why := explain_unfinished(folder)):
            raise Refused(f"{reference} names a run outside the queue, which {why}; submit this run when it is done")
        return reference.run if is_explicit else ""
    if parent.run == run and reference.run != run and not is_explicit:  # an earlier stage of the same chain
        return ""
    return parent.run if _must_wait(reference, parent, folder, is_submitted=parent.run in submitted) else ""


def _must_wait(reference: RunReference, parent: Entry, folder: Path, *, is_submitted: bool) -> bool:
    """Return whether a queued run, or one that is submitted now, becomes a parent. Raises Refused."""
    is_explicit = reference.keys == AFTER
    if parent.attachment is not None and reference.prefix != "search:" and not folder.exists():
        raise Refused(
            f"{reference} names a run that a script started; wait for {parent.parent or 'the script'} instead"
        )
    if is_explicit and parent.run != reference.run:
        raise Refused(f"{reference} names a stage; wait for its whole chain, {parent.run}, instead")
    if reference.so_far and parent.status is not Status.DONE:
        if parent.attachment is None and RunFolder(folder).is_vacant():
            raise Refused(
                f"{reference} has not started, so it has no trials so far; remove merge.so_far to wait for it"
            )
        return False
    if is_submitted or parent.status is Status.DONE:
        return True
    if not is_explicit and _is_usable_now(reference, parent, RunFolder(folder)):
        return False
    if parent.status is Status.CANCELLED and explain_unfinished(folder):
        raise Refused(f"{reference} names a run that was cancelled; resume it first: ripieno resume {parent.run}")
    return True


def _find_entry(reference: RunReference, submitted: Mapping[str, Entry], queue: Queue) -> Entry | None:
    """Return the entry of a referenced run, or of the chain that it is a stage of."""
    if entry := submitted.get(reference.run) or queue.find(reference.run):
        return entry
    chain = submitted.get(reference.chain) or queue.find(reference.chain)
    return chain if chain and chain.spec.get("then") else None


def _is_usable_now(reference: RunReference, parent: Entry, files: RunFolder) -> bool:
    """Return whether a run that is not done already has what a reference reads, such as a stopped search's trials."""
    if reference.prefix == "start:":
        return files.spec.exists()
    if reference.run != parent.run:  # a stage
        return not explain_unfinished(files.path)
    if not parent.is_idle:
        return False
    if reference.prefix == "search:":
        return any(files.models.glob("*"))
    if reference.verb != "search":
        return files.model.exists()
    with suppress(OSError, RipienoError):
        trials = read_stored_trials(files)
        is_abandoned = parent.status is not Status.PAUSED
        return trials.has_results or (is_abandoned and any(row.status != "running" for row in trials.rows))
    return False


def _find_previous(queue: Queue, user: str, run: str, verb: str) -> str:
    """Return the user's latest run before `run` that has started or still may, preferably of this verb, or ""."""
    before_s = known.submitted_s if (known := queue.find(run)) else inf  # so that submitting again changes nothing
    earlier = [
        entry
        for entry in queue.list_by_user(user)
        if entry.submitted_s < before_s
        and (entry.status not in FINISHED_STATUSES or (queue.state / entry.run).exists())
    ]
    preferred = [entry for entry in earlier if entry.spec.get(verb) is not None and not entry.spec.get("then")]
    return (preferred or earlier)[-1].run if earlier else ""


def _require_unambiguous(queue: Queue, user: str, name: str, subject: str) -> None:
    if (queue.state / name).exists() or queue.find(name) is not None:
        return
    try:
        match = find_run(queue.state, name).name
    except NoSuchRun:  # the run may exist by the time this one starts
        return
    stage = STAGE_NAME_PATTERN.fullmatch(match)
    entry = queue.find(match) or (queue.find(stage["chain"]) if stage else None)
    if entry is not None and entry.user != user:
        raise Refused(
            f"{subject} matches the run {match}, which belongs to another user ({entry.user}); "
            "to use that run, give its full name"
        )
