"""The trials of a stored search, and of one that runs without an engine."""

from pathlib import Path

from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.records.stored_outcomes import LoggedTrials
from ripieno.orchestrator.records.stored_trials import StoredTrials, read_search_spec, read_stored_trials
from ripieno.orchestrator.search.earlier_search import parse_trials
from ripieno.orchestrator.search.trial_updates import TrialChanges


def read_trials(files):
    search = read_search_spec(files).search
    return search, parse_trials(search, read_stored_trials(files).table)


def list_rows(spec, strategy):
    trials = StoredTrials(RunFolder(Path()), is_partial=True, has_results=False)
    trials._read = LoggedTrials(TrialChanges(spec, strategy).describe_all())
    return trials.table.to_pylist()
