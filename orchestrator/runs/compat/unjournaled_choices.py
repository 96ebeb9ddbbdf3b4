"""Replay of the searches of releases up to 0.1.0, which kept their configurations only in snapshots.

A configuration that no snapshot has is sampled again. Another CPU or library version may give other values, and with
them another decision hash.
"""

from __future__ import annotations

from ripieno._shared import behaviors
from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.journaled_choices import CONFIG, POLICY
from ripieno.orchestrator.engine.core.messages import EventBatch, Result
from ripieno.orchestrator.engine.journal.records import Ended
from ripieno.orchestrator.engine.journal.snapshots import RestorePoint
from ripieno.orchestrator.spec import Spec


def has_unjournaled_configs(spec: Spec) -> bool:
    """Return whether a run is a search whose journal lacks its configurations."""
    return spec.search is not None and not behaviors.journals_search_configs(spec.behavior)


def load_stored_configs(core: Core, newest: RestorePoint) -> None:
    """Give a new core the configurations in the run's newest snapshot."""
    match newest.state:
        case [_, [_, {"configs": list(configs)}, *_]]:  # the core's state, then the strategy's and its searcher's
            core.choices.stored_configs = configs


def record_missing_choices(core: Core, batch: EventBatch) -> None:
    """Mark the replay as inexact if the core has just made choices that this event batch does not have."""
    core.choices.is_inexact |= not batch.choices and (CONFIG in core.choices.made or POLICY in core.choices.made)


def adopt_recorded_hash(core: Core, record: EventBatch | Ended) -> bool:
    """Give the core the record's decision hash, if configurations that were sampled again can explain the difference.

    The same work on the same workers then suffices. Return whether the hash was adopted.
    """
    if not core.choices.is_inexact:
        return False
    if isinstance(record, Ended) and record.outcome == "done" and not core.finished:
        return False
    if isinstance(record, EventBatch) and _has_other_placement(core, record):
        return False
    core.state.decisions = record.decisions
    core.choices.unverified |= core.choices.sampled
    return True


def _has_other_placement(core: Core, batch: EventBatch) -> bool:
    """Return whether a result came from another worker than the one that the core chose."""
    for event in batch.events:
        if isinstance(event, Result):
            attempt = core.state.placement.attempts.get(event.work_id)
            if attempt is not None and attempt.number == event.attempt and attempt.worker != event.worker:
                return True
    return False
