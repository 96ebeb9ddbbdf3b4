"""Upload of what user code has logged to the run's folder. Imported by the writer process only."""

from __future__ import annotations

import json
import posixpath
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from mlflow.entities import Param, RunTag
from mlflow.exceptions import MlflowException

from ripieno.orchestrator.engine.storage.safe_file_writes import write_durably
from ripieno.orchestrator.engine.storage.user_logged_data import ARTIFACTS, read_records
from ripieno.orchestrator.tracking.metrics_from_events import Point
from ripieno.orchestrator.tracking.mlflow_run import MlflowRun
from ripieno.orchestrator.tracking.mlflow_searches import FINAL_MODEL, has_logged_models
from ripieno.orchestrator.tracking.model_linking import link_model
from ripieno.orchestrator.tracking.name_sanitizing import MetricNames, sanitize_name
from ripieno.orchestrator.tracking.nested_mlflow_runs import TrialRuns, is_same_param

PROGRESS = "mlflow-logged.json"
RECORDS_PER_BATCH = 1000
TRIALS_PER_BATCH = 50
METRICS_PER_REQUEST = 1000
PREFIXED_TRIALS = frozenset(f"trial-{number}" for number in range(100))
"""The trials whose values are also in the search's run, as `trial-N/NAME`. Thousands would make its page unusable."""

RESERVED_TAGS = ("ripieno.", "mlflow.parentRunId", "mlflow.user", "mlflow.source.")
MAX_NAMES_SHOWN = 5
USER_MODEL = "user_model"
"""The name of a task's own model if it would be taken for the final one."""


class UserRecords:
    """Sends each record once, also across resumes and `track sync`.

    Args:
        has_final_model: Ripieno logs a model named "model" to this run or its trials.

    Attributes:
        rejected: Names that MLflow cannot take, such as a parameter that changed. They stay in the run's folder.
    """

    def __init__(self, run: MlflowRun, folder: Path, *, has_final_model: bool = False) -> None:
        self._run, self._folder, self._offset = run, folder, 0
        self._renamed = {FINAL_MODEL: USER_MODEL} if has_final_model else {}
        self._offsets: dict[str, int] = {}  # by MLflow run, since `track sync` may send to several servers
        self._names = MetricNames()
        self.trials = TrialRuns(run, folder)
        self.rejected: dict[str, None] = {}
        with suppress(OSError, ValueError, KeyError, TypeError):
            self._offsets = dict(json.loads((folder / PROGRESS).read_bytes()))
            self._offset = int(self._offsets[run.run_id])

    def send_batch(self) -> bool:
        """Send the next records, and return False if there were none. Safe to retry."""
        records, offset = read_records(self._folder, self._offset, RECORDS_PER_BATCH)
        if offset == self._offset:
            return False
        by_child: dict[str, list[Mapping[str, Any]]] = {}
        for number, record in enumerate(records):
            if len(by_child) == TRIALS_PER_BATCH:
                records, offset = read_records(self._folder, self._offset, number)
                break
            by_child.setdefault(record.get("child", ""), []).append(record)
        for child, logged in by_child.items():
            started_ms = logged[0].get("ms") or time.time_ns() // 1_000_000
            self._send_values(self.trials.open(child, started_ms) if child else self._run, logged)
            if child:
                self.trials.note_params(child, (name for record in logged for name in record.get("params", ())))
        prefixed = [_add_prefix(record) for record in records if _is_prefixed(record)]
        self._send_values(self._run, prefixed)
        for name in dict.fromkeys(record["file"] for record in records if "file" in record):
            path, folder = str(self._folder / ARTIFACTS / name), self._choose_folder(name) or None
            self.send_or_reject(name, partial(self._run.client.log_artifact, self._run.run_id, path, folder))
        models = {(record.get("child", ""), record["model"]): record for record in records if "model" in record}
        for (child, name), record in models.items():
            self.send_or_reject(f"the model {name}", partial(self._send_model, child, name, record))
        self._offset = self._offsets[self._run.run_id] = offset
        write_durably(self._folder / PROGRESS, [json.dumps(self._offsets).encode()])
        return True

    def describe_rejected(self) -> str:
        """Return a warning about `rejected`, or ""."""
        names = [*self.rejected][:MAX_NAMES_SHOWN] + ["…"] * (len(self.rejected) > MAX_NAMES_SHOWN)
        return (
            f"MLflow did not accept these logged items: {', '.join(names)}. Training is not affected." if names else ""
        )

    def _choose_folder(self, name: str) -> str:
        """Return a file's folder among the artifacts. Without logged models, the final model needs its own."""
        top, slash, rest = posixpath.dirname(name).partition("/")
        if top in self._renamed and not has_logged_models(self._run.client, self._run.run_id):
            top = self._renamed[top]
        return top + slash + rest

    def _send_values(self, run: MlflowRun, records: Sequence[Mapping[str, Any]]) -> None:
        self._names.add(name for record in records for name in record.get("metrics", ()))
        points = [
            Point(self._names.assign(name), value, record["ms"], record["step"])
            for record in records
            for name, value in record.get("metrics", {}).items()
        ]
        for start in range(0, len(points), METRICS_PER_REQUEST):
            self.send_or_reject("metrics", partial(run.log, points[start : start + METRICS_PER_REQUEST]))
        self._send_params(run, [record for record in records if "params" in record])
        self._send_tags(run, {name: value for record in records for name, value in record.get("tags", {}).items()})

    def _send_model(self, child: str, name: str, record: Mapping[str, Any]) -> None:
        run = self.trials.open(child, record["ms"]) if child else self._run
        link_model(run, self._folder / ARTIFACTS / child / name, self._renamed.get(name, name), record["step"])

    def _send_params(self, run: MlflowRun, records: Sequence[Mapping[str, Any]]) -> None:
        known = run.client.get_run(run.run_id).data.params if records else {}
        new: dict[str, str] = {}
        for record in records:
            for name, value in ((sanitize_name(name), value) for name, value in record["params"].items()):
                first = known[name] if name in known else new.setdefault(name, value)
                if not is_same_param(first, value) and not record.get("unless_set"):
                    self.rejected[f"a second value of the parameter {name}"] = None
        self._send_strings(run, "params", [Param(*pair) for pair in new.items()])

    def _send_tags(self, run: MlflowRun, tags: Mapping[str, str]) -> None:
        tags = {sanitize_name(name): value for name, value in tags.items()}
        self.rejected |= {f"the reserved tag {name}": None for name in tags if name.startswith(RESERVED_TAGS)}
        self._send_strings(
            run, "tags", [RunTag(*pair) for pair in tags.items() if not pair[0].startswith(RESERVED_TAGS)]
        )

    def _send_strings(self, run: MlflowRun, kind: str, items: Sequence[Any]) -> None:
        if items:
            self.send_or_reject(kind, partial(run.client.log_batch, run.run_id, synchronous=True, **{kind: items}))

    def send_or_reject(self, description: str, request: Callable[[], object]) -> None:
        """Make a request. One that can never succeed must not hold up the later ones."""
        try:
            request()
        except FileNotFoundError, IsADirectoryError, NotADirectoryError, FileExistsError:
            self.rejected[description] = None
        except MlflowException as error:
            if error.error_code != "INVALID_PARAMETER_VALUE" or not self._run.is_active():
                raise
            self.rejected[description] = None


def _is_prefixed(record: Mapping[str, Any]) -> bool:
    """Return whether a record goes to the search's run too. A trial's configuration, `unless_set`, does not."""
    return record.get("child") in PREFIXED_TRIALS and not record.get("unless_set")


def _add_prefix(record: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a trial's record for the search's run. MLflow's own tags describe the nested run, and are left out."""
    prefixed = {**record, "unless_set": True}  # a second value is reported for the nested run
    for kind in record.keys() & {"metrics", "params", "tags"}:
        own = (name for name in record[kind] if not name.startswith("mlflow."))
        prefixed[kind] = {f"{record['child']}/{name}": record[kind][name] for name in own}
    return prefixed
