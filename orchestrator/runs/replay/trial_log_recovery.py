"""The trials of a search whose engine has published none, from its newest snapshot and the journal after it."""

from __future__ import annotations

from contextlib import suppress

from ripieno.orchestrator.engine.core.engine_interfaces import Strategy
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.journal.snapshots import RUN_START, Snapshots
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.trial_log import TrialUpdate
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.runs.replay.journal_replay import build_replay_core, restore
from ripieno.orchestrator.runs.replay.stored_run_reader import RecordedRun, read_replayable
from ripieno.orchestrator.search.trial_updates import TrialChanges


def recover_trial_log(files: RunFolder) -> TrialUpdate:
    """Return all trials, without Tune's records. Raises JournalDamaged, UnsupportedRelease or DecisionMismatch."""
    if JournalReader(files.journal, files.run).started() is None:
        return TrialUpdate()
    run = read_replayable(files.path)
    if run.spec.search is None or run.spec.then:
        return TrialUpdate()
    return TrialChanges(run.spec, replay_strategy(run)).describe_all()


def replay_strategy(run: RecordedRun) -> Strategy:
    """Return a run's strategy at the end of its journal, or just before its failure."""
    core = build_replay_core(run.spec, run.files)
    point = next(Snapshots(run.files.snapshots).points(run.journal)) if run.files.snapshots.is_dir() else RUN_START
    with suppress(RunFailed):
        restore(core, run.journal.records(point.since), point, run.started.code)
    return core.strategy
