"""Replay of journal records through the core, to restore its state or to check its decisions."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress

from ripieno._shared.run_format import FORMAT
from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.engine_interfaces import Observer, Values
from ripieno.orchestrator.engine.core.messages import NO_ACTIONS, Actions, EventBatch
from ripieno.orchestrator.engine.journal.code_version import CodeVersion, get_code_version
from ripieno.orchestrator.engine.journal.records import Ended, Kept, Record, Resumed, Snapshot, Started
from ripieno.orchestrator.engine.journal.snapshots import RestorePoint, from_json
from ripieno.orchestrator.engine.tensor_store.garbage_collection_roots import iter_unfinished_work
from ripieno.orchestrator.errors import DecisionMismatch, RunFailed
from ripieno.orchestrator.records.stored_run_reader import RecordedRun
from ripieno.orchestrator.records.stored_snapshots import read_points
from ripieno.orchestrator.runs.replay.lost_tensor_recomputation import Lineage
from ripieno.orchestrator.runs.state_machine_factory import build_core


def can_replay(point: RestorePoint) -> bool:
    """Return whether this code may be able to replay the journal after a point."""
    return point.format == FORMAT


def _follow_decisions(core: Core, record: EventBatch | Ended) -> bool:
    """Return True if the core's decisions so far are those that the record's hash covers."""
    return record.decisions in ("", core.state.decisions)


def drop_retried_failures(records: Iterable[Record], *, continuing: bool = False) -> Iterator[Record]:
    """Yield the records, dropping each event batch that caused a failure from which the run was resumed.

    The results in such a batch count as lost and are requested again. With `continuing`, a failure at the end of the
    journal is treated the same way.
    """
    pending: list[Record] = []  # an event batch and the failure records after it
    for record in records:
        if isinstance(record, Ended) and record.outcome == "failed" and pending:
            pending.append(record)
            continue
        yield from pending[1:] if isinstance(record, Resumed) and len(pending) > 1 else pending
        pending = [record] if isinstance(record, EventBatch) else []
        if not pending:
            yield record
    yield from pending[1:] if continuing and len(pending) > 1 else pending


def replay_actions(
    core: Core, records: Iterable[Record], code: CodeVersion, *, continuing: bool = False
) -> Iterator[tuple[EventBatch, Actions]]:
    """Yield each event batch that `drop_retried_failures` keeps, with the core's actions for it.

    Args:
        code: The code version that wrote the first record.

    Raises:
        RunFailed: At the point where the run failed.
        DecisionMismatch: The decisions so far differ from those recorded with the next batch.
    """
    for record in drop_retried_failures(records, continuing=continuing):
        if isinstance(record, Started | Resumed):
            code = record.code
        elif isinstance(record, EventBatch):
            yield record, replay_batch(core, record, code)


def replay_batch(core: Core, batch: EventBatch, code: CodeVersion) -> Actions:
    """Pass one event batch, written by `code`, to the core and return its actions. Raises as `replay_actions`."""
    if not _follow_decisions(core, batch):
        raise DecisionMismatch(core.state.batches_handled, str(code), str(get_code_version()))
    try:
        return core.handle(batch)
    except RunFailed:
        raise
    except Exception as error:
        if code.decides == get_code_version().decides:
            raise  # same code, so this is a bug
        raise DecisionMismatch(core.state.batches_handled, str(code), str(get_code_version())) from error


def register_checksums(records: Iterable[Record], values: Values) -> Iterator[Record]:
    """Yield the records unchanged, registering the checksums of stored values with `values`."""
    for record in records:
        if isinstance(record, Started):
            values.register_checksums(record.given)
        elif isinstance(record, Kept):
            values.register_checksums(record.checksums)
        yield record


def restore(
    core: Core, records: Iterable[Record], point: RestorePoint, code: CodeVersion, observers: Sequence[Observer] = ()
) -> Lineage:
    """Advance a new core to the end of the journal, or to just before the failure if the run failed.

    Args:
        records: The records after `point`.
        code: The code version that started the run.
        observers: Receive the replayed events.

    Returns:
        The lineage of values that may have been lost.

    Raises:
        RunFailed: The run failed without recording it.
        DecisionMismatch: This code makes different decisions.
    """
    lineage = Lineage()
    if point.state is not None:
        load_snapshot(core, point)
        lineage.record_work(iter_unfinished_work(core))
    for batch, actions in replay_actions(core, records, point.code or code, continuing=True):
        lineage.record_results(batch.events)
        lineage.record_work(assignment.work for assignment in actions.submit)
        for observer in observers:
            observer.observe(batch, actions)
    return lineage


def restore_stored_core(run: RecordedRun) -> Core:
    """Return a stored run's core as a resume would: at the journal's end, or else at its newest snapshot."""
    point = next(read_points(run))
    core = build_core(run.spec)
    if can_replay(point) or run.spec.searches_objective:  # its hashes show whether today's rules fit
        with suppress(DecisionMismatch):
            with suppress(RunFailed):
                restore(core, run.journal.records(point.since), point, run.started.code)
            return core
        core = build_core(run.spec)
    restore(core, (), point, run.started.code)
    return core


def load_snapshot(core: Core, point: RestorePoint) -> None:
    """Give a new core the state of a snapshot. Raises DecisionMismatch if other code wrote one that does not fit."""
    try:
        core.state, core.strategy.state = from_json(point.state, (core.state, core.strategy.state))
    except Exception as error:
        if point.code is None or point.code.decides == get_code_version().decides:
            raise
        raise DecisionMismatch(point.batches, str(point.code), str(get_code_version())) from error


MISMATCH_FIX = "Use the Ripieno version that wrote the run. If this is that version, report this as an internal error"
DECISIONS_DIFFER = (
    "replaying the run's journal gave different decisions (such as which worker computes what) than the run "
    f"recorded. {MISMATCH_FIX}"
)


class ReplayCheck:
    """A replay of a whole journal, checked against the decision hashes and snapshots that it records.

    Attributes:
        differing: One sentence per event batch, snapshot or end record that does not match.
        decisions: Number of decisions replayed.
        codes: The code versions that wrote the journal, in order.
    """

    def __init__(self, core: Core, observers: Sequence[Observer] = ()) -> None:
        self.core, self.lineage, self.observers = core, Lineage(), observers
        self.batches = self.decisions = 0
        self.differing: list[str] = []
        self.codes: list[CodeVersion] = []
        self.ended: Ended | None = None
        self.failed: RunFailed | None = None

    def run(self, records: Iterable[Record]) -> None:
        """Replay up to the first event batch that does not match or that this code cannot handle."""
        for record in drop_retried_failures(records):
            if isinstance(record, Started | Resumed):
                self.codes.append(record.code)
            if isinstance(record, EventBatch):
                self._check_batch(record)
                if self.differing:
                    return
                continue
            if isinstance(record, Snapshot) and not 0 <= self.core.state.batches_handled - record.batches <= record.lag:
                self.differing.append(
                    f"the replay differs from the recorded run: it reached snapshot {record.file} at journal entry "
                    f"{self.core.state.batches_handled} instead of {record.batches}. {MISMATCH_FIX}"
                )
            elif isinstance(record, Ended | Resumed):
                self.ended = record if isinstance(record, Ended) else None
        if self.ended is not None and not _follow_decisions(self.core, self.ended):
            self.differing.append(DECISIONS_DIFFER)

    def _check_batch(self, batch: EventBatch) -> None:
        if not _follow_decisions(self.core, batch):
            self.differing.append(f"journal entry {self.core.state.batches_handled}: {DECISIONS_DIFFER}")
            return
        try:
            actions = self.core.handle(batch)
        except RunFailed as failed:
            self.failed = failed
            self._show(batch, NO_ACTIONS)
            return
        except Exception as error:  # the strategy got a result for work that this code would not have requested
            self.differing.append(
                f"journal entry {self.core.state.batches_handled}: "
                f"this Ripieno version cannot process the entry ({error!r}). {MISMATCH_FIX}"
            )
            return
        self.batches += 1
        self.decisions += len(actions.decided)
        self.lineage.record_results(batch.events)
        self.lineage.record_work(assignment.work for assignment in actions.submit)
        self._show(batch, actions)

    def _show(self, batch: EventBatch, actions: Actions) -> None:
        for observer in self.observers:
            observer.observe(batch, actions)
