"""The results of a stored Tune experiment, without its searcher, scheduler, stopper and callbacks."""

from __future__ import annotations

import warnings
from functools import cache
from pathlib import Path

from ray import tune

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.tune_records import TuneExperimentRecord, load_record, unpack_trial
from ripieno.orchestrator.records.stored_trials import read_stored_trials
from ripieno.orchestrator.runs.lifecycle.advisor_attachment import read_given_bytes, restore_advisor
from ripieno.orchestrator.search.trials.advisor_handover import ADVISOR
from ripieno.orchestrator.search.tune.result_analysis import TrialAnalysis
from ripieno.orchestrator.search.tune.result_unpickling import load_if_available, load_with_stand_ins
from ripieno.orchestrator.search.tune.trial_recording import build_trial
from ripieno.orchestrator.search.tune.tune_advisor import TuneAdvisor
from ripieno.orchestrator.search.tune.value_encoding import ValueCodec


def read_analysis(folder: Path) -> TrialAnalysis:
    """Read the trials so far of the run in this folder. Warn if it has not finished."""
    stored = read_stored_trials(RunFolder(folder))
    if stored.is_partial:
        Warn.DELAYED.issue(f"the search {folder.name} has not finished, so these are its trials so far", stacklevel=4)
    if not stored.log.experiment:
        analysis = _replay_analysis(folder)
        if (lacking := len(stored.rows) - len(analysis.trials)) > 0:
            Warn.RECOVERED.issue(
                f"these results lack {lacking} trials that the search {folder.name} began after its last snapshot. "
                f'SearchResult.load("{folder.name}", state="{folder.parent}", so_far=True) has all trials',
                stacklevel=4,
            )
        return analysis
    get_objects = cache(lambda: _load_idle_advisor(folder).lifecycle.space.objects)
    codec = ValueCodec(load=lambda text, _: load_if_available(text, get_objects))
    experiment = load_record(stored.log.experiment, TuneExperimentRecord)
    options = {"placement_group_factory": tune.PlacementGroupFactory([experiment.resources or {"CPU": 1}])}
    root = str(folder.absolute().parent)
    records = (unpack_trial(stored.log.tune[trial_id]) for trial_id in sorted(stored.log.tune, key=int))
    return TrialAnalysis(experiment, root, [build_trial(record, codec, root, options) for record in records])


def _replay_analysis(folder: Path) -> TrialAnalysis:
    """Read a run that has published no trials, such as one of an earlier release, from its journaled answers."""
    advisor = _load_idle_advisor(folder)
    with warnings.catch_warnings(action="ignore"):  # about the idle searcher
        restore_advisor(advisor, folder)
    return advisor.analyze()


def _load_idle_advisor(folder: Path) -> TuneAdvisor:
    advisor: TuneAdvisor = load_with_stand_ins(read_given_bytes(folder, ADVISOR))
    return advisor
