"""The trials of a search whose engine has published none, from its newest snapshot and the journal after it."""

from __future__ import annotations

from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.trial_log import TrialUpdate
from ripieno.orchestrator.runs.replay.journal_replay import restore_stored_core
from ripieno.orchestrator.runs.replay.stored_run_reader import read_replayable
from ripieno.orchestrator.search.trial_updates import TrialChanges


def recover_trial_log(files: RunFolder) -> TrialUpdate:
    """Return all trials, without Tune's records. Raises JournalDamaged, UnsupportedRelease or DecisionMismatch."""
    if JournalReader(files.journal, files.run).started() is None:
        return TrialUpdate()
    run = read_replayable(files.path)
    if run.spec.search is None or run.spec.then:
        return TrialUpdate()
    return TrialChanges(run.spec, restore_stored_core(run).strategy).describe_all()
