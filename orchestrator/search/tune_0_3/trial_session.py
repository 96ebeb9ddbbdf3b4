"""One trial of a Tune experiment in its process: its results, checkpoints and stopping conditions."""

from __future__ import annotations

import json
import os
import socket
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import datetime
from math import inf, isnan
from numbers import Real
from pathlib import Path
from shutil import rmtree
from typing import Any, NamedTuple

from ray import tune
from ray.tune.utils import flatten_dict

from ripieno._shared.pickled_code import load_pickle
from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.search.trials.objective_pickling import dump_bytes, dump_text
from ripieno.orchestrator.search.trials.python_values import to_json_value, to_plain
from ripieno.orchestrator.search.trials.trial_api import Report, TrialLink
from ripieno.orchestrator.search.tune.trial_session import TunerSession, read_results, unwrap_scalars
from ripieno.orchestrator.search.tune_0_3.experiment import (
    CHECKPOINT_NAME,
    ITERATION,
    LAST_RESULT,
    RESULT_FILE,
    TIME_TOTAL,
    USER_FILES,
    Experiment,
    Values,
)

PROGRESS_FILE = "progress.pkl"
MAX_RESULT_CHARS = 1 << 20


class Progress(NamedTuple):
    """The state of the trial that saved a checkpoint."""

    trial: int
    values: Values
    iteration: int = 0
    seconds: float = 0.0
    step: float = 0.0


def read_progress(folder: Path) -> Progress:
    """Read the progress from a checkpoint that the search has restored."""
    progress: Progress = load_pickle((folder / PROGRESS_FILE).read_bytes())
    return progress


class TrialSession(TunerSession):
    """The session of a trial.

    Attributes:
        is_pruned: The scheduler has stopped a trial of `OptunaSearch`.
    """

    def __init__(self, link: TrialLink, experiment: Experiment, start: Progress, restored: Path | None) -> None:
        super().__init__(link, experiment.metrics)
        self.experiment = experiment
        self.experiment_name = experiment.name
        self.trial_name = f"{getattr(experiment.trainable, '__name__', 'trainable')}_{self.trial_id}"
        self.trial_resources = experiment.resources
        self.is_pruned = False
        self.progress = self._saved_progress = start
        self._checkpoint = restored / USER_FILES if restored else None
        self._folder = link.trial.folder
        self._labels = to_json_value(self.build_config())
        self._reported_s = time.monotonic()
        self._last: dict[str, Any] = {}
        self._last_offset = 0
        file = self._folder / RESULT_FILE
        if restored is None:
            file.unlink(missing_ok=True)
        self._kept = [result for result in read_results(file) if result.get(CHECKPOINT_NAME)]
        self._checkpoints = len(self._kept)
        link.record(
            {"chosen": {"/".join(map(str, path)): to_json_value(value) for path, value in start.values.items()}}
        )
        self._record_result()

    @property
    def loaded_checkpoint(self) -> Any:
        return self._checkpoint and tune.Checkpoint.from_directory(self._checkpoint)

    @property
    def lacks_last_checkpoint(self) -> bool:
        return bool(self._last) and not self._last[CHECKPOINT_NAME]

    def build_config(self) -> dict[str, Any]:
        return self.experiment.build_config(self.progress.values)

    def rewind(self) -> None:
        """Go back to the last checkpoint, for another attempt after a failure."""
        self.progress = self._saved_progress

    def _take_result(self, metrics: Mapping[str, Any], checkpoint: Any) -> bool:
        result = self._complete_result(metrics)
        flat = flatten_dict(result)
        result["done"] = self._should_stop(result, flat)
        reported = self._convert_result(metrics, flat)
        self._last = result
        with self._stage(checkpoint) as staged:
            self._last_offset = self._write_result()
            self._record_result(is_last=result["done"])
            self.is_pruned = self._link.deliver(reported._replace(checkpoint=staged))
        self._reported_s = time.monotonic()
        return bool(result["done"] or self.is_pruned)

    def add_last_checkpoint(self, checkpoint: Any) -> None:
        """Attach a checkpoint to the last result of a trial that has ended."""
        with self._stage(checkpoint):
            os.truncate(self._folder / RESULT_FILE, self._last_offset)
            self._write_result()

    def _complete_result(self, metrics: Mapping[str, Any]) -> dict[str, Any]:
        elapsed_s = metrics.get("time_this_iter_s", time.monotonic() - self._reported_s)
        iteration = self.progress.iteration + 1
        self.progress = self.progress._replace(iteration=iteration, seconds=self.progress.seconds + elapsed_s)
        result = {ITERATION: iteration, **metrics}
        result.pop("config", None)
        return result | {
            CHECKPOINT_NAME: None,
            "trial_id": self.trial_id,
            "date": datetime.now().strftime("%Y-%m-%d_%H-%M-%S"),
            "timestamp": int(time.time()),
            "time_this_iter_s": elapsed_s,
            TIME_TOTAL: self.progress.seconds,
            "pid": os.getpid(),
            "hostname": socket.gethostname(),
        }

    def _should_stop(self, result: Mapping[str, Any], flat: Mapping[str, Any]) -> bool:
        stop = self.experiment.stop
        schedule = self.experiment.schedule
        if result.get("done") or flat.get(schedule.time_attr, -inf) >= schedule.last:
            return True
        if not isinstance(stop, Mapping):
            return bool(stop(self.trial_id, {"done": False, **result, "config": self.build_config()}))
        for name in stop.keys() - {"done", *flat}:
            Warn.UNUSED.issue(f"the stopping criterion {name} is not in a result, so it has no effect", stacklevel=2)
        return any(name in flat and flat[name] >= limit for name, limit in stop.items())

    def _convert_result(self, metrics: Mapping[str, Any], flat: Mapping[str, Any]) -> Report:
        """Return the numbers and the step of a result, as the search gets them."""
        schedule = self.experiment.schedule
        numbers = self._take_numbers(metrics, unwrap_scalars(dict(flat)))
        if schedule.time_attr in flat:
            self.progress = self.progress._replace(step=min(float(flat[schedule.time_attr]), schedule.last))
        else:
            Warn.UNUSED.issue(f"the scheduler's time_attr {schedule.time_attr} is not in a result", stacklevel=2)
        return Report(numbers, self.progress.step if self.progress.step >= schedule.first else 0.0)

    def _write_result(self) -> int:
        """Append the last result to the trial's file, and return where it starts."""
        with (self._folder / RESULT_FILE).open("a", encoding="utf-8") as file:
            offset = file.tell()
            file.write(json.dumps(to_plain({**self._last, "config": self._labels}), default=str) + "\n")
        return offset

    def _record_result(self, *, is_last: bool = False) -> None:
        """Send the last result to the run, which may not see the trial's folder. Large values are left out."""
        text = dump_text((self._last, self.progress.values))
        if len(text) > MAX_RESULT_CHARS:
            text = dump_text(({name: v for name, v in self._last.items() if isinstance(v, Real)}, self.progress.values))
        has_result = bool(self._last) or self._checkpoint is None  # a continued trial keeps its earlier result
        attributes = {LAST_RESULT: json.dumps(text)} if has_result else {}
        self._link.record({"attributes": attributes, "requests": {"last": True} if is_last else {}})

    @contextmanager
    def _stage(self, checkpoint: Any) -> Iterator[str]:
        """Yield a folder with the checkpoint and the trial's progress, and then keep the checkpoint as Tune does."""
        if checkpoint is None:
            yield ""
            return
        staged = self._folder / ".checkpoint"
        rmtree(staged, ignore_errors=True)
        checkpoint.to_directory(staged / USER_FILES)
        (staged / PROGRESS_FILE).write_bytes(dump_bytes(self.progress))
        self._last[CHECKPOINT_NAME] = f"checkpoint_{self._checkpoints:06d}"
        self._checkpoints += 1
        try:
            yield str(staged)
        finally:
            self._checkpoint = self._folder / self._last[CHECKPOINT_NAME]
            self._saved_progress = self.progress
            rmtree(self._checkpoint, ignore_errors=True)
            (staged / USER_FILES).rename(self._checkpoint)
            rmtree(staged)
            self._delete_surplus_checkpoints()

    def _delete_surplus_checkpoints(self) -> None:
        """Keep the best `num_to_keep` checkpoints, and the latest."""
        if (count := self.experiment.checkpoints.num_to_keep) is None:
            return
        ranked = rank_checkpoints([*self._kept, self._last], self.experiment.checkpoints)
        self._kept = [result for result in ranked[:-count] if result is self._last] + ranked[-count:]
        for result in ranked[:-count]:
            if result is not self._last:
                rmtree(self._folder / result[CHECKPOINT_NAME], ignore_errors=True)


def rank_checkpoints(results: list[dict[str, Any]], config: Any) -> list[dict[str, Any]]:
    """Sort results with checkpoints by a `tune.CheckpointConfig`, from the worst or oldest."""
    sign = 1 if config.checkpoint_score_order == "max" else -1

    def rank(result: dict[str, Any]) -> tuple[float, str]:
        score = flatten_dict(result).get(config.checkpoint_score_attribute)
        return -inf if score is None or isnan(score) else sign * float(score), result[CHECKPOINT_NAME]

    return sorted(results, key=rank)
