"""The trials of a search as Tune's own `ExperimentAnalysis`, from which Tune builds its `ResultGrid`."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from numbers import Real
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from pyarrow.fs import LocalFileSystem
from ray import tune
from ray.tune.result import DEFAULT_METRIC
from ray.tune.utils import flatten_dict

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.tune_records import format_trial_id
from ripieno.orchestrator.search.trials.objective_pickling import load_text
from ripieno.orchestrator.search.tune.result_dataframes import build_dataframes
from ripieno.orchestrator.search.tune.trial_session import read_results
from ripieno.orchestrator.search.tune_0_3.experiment import (
    CHECKPOINT_NAME,
    ERROR,
    LAST_RESULT,
    RESULT_FILE,
    USER_FILES,
    Experiment,
)
from ripieno.orchestrator.search.tune_0_3.trial_session import rank_checkpoints


class EndedTrial:
    """A row of the trial table, with the attributes that Tune's results read from its own `Trial`.

    Attributes:
        results: All its results if its folder is on this host, and otherwise the last.
    """

    def __init__(self, experiment: Experiment, files: RunFolder, row: Mapping[str, Any]) -> None:
        number = row["trial"]
        self._attributes = json.loads(row.get("user_attrs") or "{}")
        self._cause = row["cause"]
        self.trial_id = format_trial_id(number)
        self.status = "ERROR" if row["status"] == "failed" else "TERMINATED"
        last_checkpoint = files.locate_trial_checkpoint(number)
        self.path = self.local_path = str(last_checkpoint.parent)
        last: dict[str, Any] = {}
        values = experiment.variants[number] if number < len(experiment.variants) else {}
        if LAST_RESULT in self._attributes:
            last, values = load_text(self._attributes[LAST_RESULT])
        self.config = experiment.build_config(values)
        self.evaluated_params = {"/".join(map(str, path)): value for path, value in values.items()}
        self.last_result = {**last, "trial_id": self.trial_id, "done": self.status != "ERROR", "config": self.config}
        self.results = read_results(Path(self.path, RESULT_FILE))
        self.is_remote = bool(last) and not self.results
        saved = [result for result in self.results if self._has_checkpoint(result)]
        latest = self._describe_checkpoint(saved[-1]) if saved else None
        best = [*map(self._describe_checkpoint, rank_checkpoints(saved, experiment.checkpoints))]
        best = best[-(experiment.checkpoints.num_to_keep or len(best)) :]
        if self.is_remote:
            self.results = [last]
        if self.is_remote and (last_checkpoint / USER_FILES).is_dir():
            latest = SimpleNamespace(checkpoint=tune.Checkpoint(str(last_checkpoint / USER_FILES)), metrics=last)
            best = [latest]
        self.checkpoint = latest and latest.checkpoint
        manager = SimpleNamespace(latest_checkpoint_result=latest, best_checkpoint_results=best)
        self.run_metadata = SimpleNamespace(checkpoint_manager=manager)
        self.metric_analysis = _summarize_metrics(self.results)

    def get_pickled_error(self) -> BaseException | None:
        if ERROR in self._attributes:
            with suppress(Exception):  # an exception's class may fail to build it again
                error, traceback = load_text(self._attributes[ERROR])
                error.add_note(traceback)
                return error  # type: ignore[no-any-return]
        return None

    def get_error(self) -> Any:
        return tune.TuneError(self._cause)

    def __repr__(self) -> str:
        return f"trial {self.trial_id}"

    def _has_checkpoint(self, result: Mapping[str, Any]) -> bool:
        return bool(result.get(CHECKPOINT_NAME)) and Path(self.path, result[CHECKPOINT_NAME]).is_dir()

    def _describe_checkpoint(self, result: Mapping[str, Any]) -> SimpleNamespace:
        checkpoint = tune.Checkpoint.from_directory(Path(self.path, result[CHECKPOINT_NAME]))
        return SimpleNamespace(checkpoint=checkpoint, metrics=result)


class SearchAnalysis(tune.ExperimentAnalysis):  # type: ignore[misc]
    """Tune's analysis of trials that it did not run."""

    def __init__(self, experiment: Experiment, files: RunFolder, rows: Sequence[Mapping[str, Any]]) -> None:
        self.default_metric = experiment.default_metric or (DEFAULT_METRIC if experiment.default_mode else None)
        self.default_mode = experiment.default_mode
        self.trials = [EndedTrial(experiment, files, row) for row in rows]
        self._fs = LocalFileSystem()
        self._experiment_fs_path = str(files.state)
        frames = build_dataframes([flatten_dict(result) for result in trial.results] for trial in self.trials)
        self._trial_dataframes = {trial.trial_id: frame for trial, frame in zip(self.trials, frames, strict=True)}
        if remote := sum(trial.is_remote for trial in self.trials):
            Warn.DELAYED.issue(
                f"the folders of {remote} trials are on other hosts, so only their last results and the best trials' "
                "last checkpoints are available. Set RunConfig(storage_path=…) to a shared folder",
                stacklevel=4,
            )


def _summarize_metrics(results: Sequence[dict[str, Any]]) -> dict[str, dict[str, float]]:
    """Return each metric's value under each `scope` of `get_best_result`."""
    curves: dict[str, list[Any]] = {}
    for result in results:
        for name, value in flatten_dict(result).items():
            if isinstance(value, Real):
                curves.setdefault(name, []).append(value)
    return {
        name: {
            "last": values[-1],
            "min": min(values),
            "max": max(values),
            "avg": sum(values) / len(values),
            "last-5-avg": sum(values[-5:]) / len(values[-5:]),
            "last-10-avg": sum(values[-10:]) / len(values[-10:]),
        }
        for name, values in curves.items()
    }
