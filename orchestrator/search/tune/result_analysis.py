"""Trials as Tune's own `ExperimentAnalysis`, from which Tune builds its `ResultGrid`."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

from pyarrow.fs import LocalFileSystem
from ray import tune
from ray.tune.result import DEFAULT_METRIC
from ray.tune.utils import flatten_dict

from ripieno.orchestrator.engine.storage.tune_records import TuneExperimentRecord
from ripieno.orchestrator.search.tune.result_dataframes import build_dataframes
from ripieno.orchestrator.search.tune.trial_session import read_results
from ripieno.orchestrator.search.tune.tune_trial import TuneTrial


class TrialAnalysis(tune.ExperimentAnalysis):  # type: ignore[misc]
    """Tune's analysis of the trials that have started."""

    def __init__(self, experiment: TuneExperimentRecord, root: str, trials: Iterable[TuneTrial]) -> None:
        self.default_metric = experiment.default_metric or (DEFAULT_METRIC if experiment.default_mode else None)
        self.default_mode = experiment.default_mode
        self.trials = [trial for trial in trials if trial.relative_logdir]
        self._fs = LocalFileSystem()
        self._experiment_fs_path = root
        frames = build_dataframes(map(_read_results, self.trials))
        self._trial_dataframes = {trial.trial_id: frame for trial, frame in zip(self.trials, frames, strict=True)}


def _read_results(trial: TuneTrial) -> list[dict[str, Any]]:
    """Read a trial's flat results."""
    file = Path(trial.path, "result.json")
    return [*map(flatten_dict, read_results(file) if file.exists() else [trial.last_result])]
