"""The file in a run's folder that holds its MLflow run id and its logging progress."""

from __future__ import annotations

import json
from pathlib import Path

from ripieno.orchestrator.storage.safe_file_writes import read_file, write_durably
from ripieno.orchestrator.storage.uris import redact_credentials

FILE = "mlflow.json"


class ParentMissing(Exception):
    """The parent run does not exist in MLflow yet."""

    def __init__(self, parent: str) -> None:
        super().__init__(parent)
        self.parent = parent

    def __str__(self) -> str:
        return f"the parent run is not in MLflow yet; send it first with: ripieno track sync {self.parent}"


def load_identity(folder: Path, uri: str) -> str:
    """Return the MLflow run id at this tracking URI, or "" if there is none yet."""
    return _load_id_file(folder, uri)[0]


def load_recorded_s(folder: Path, uri: str) -> float:
    """Return the run time up to which MLflow is known to have the run's metrics."""
    return _load_id_file(folder, uri)[1]


def make_run_url(uri: str, run_id: str) -> str:
    """Return the URL of a run's MLflow page, or "" if the tracking URI has no web UI."""
    return f"{uri.rstrip('/')}/#/runs/{run_id}" if run_id and uri.startswith(("http://", "https://")) else ""


def load_stored_identity(folder: Path) -> tuple[str, str]:
    """Return the tracking URI, without credentials, and the MLflow run id of the run in this folder, or two ""."""
    try:
        kept = json.loads(read_file(folder / FILE))
        return str(kept["uri"]), str(kept["run_id"])
    except (OSError, ValueError, KeyError, TypeError, RecursionError):
        return "", ""


def load_run_url(folder: Path) -> str:
    """Return the MLflow page of the run in this folder, which may still be running, or ""."""
    return make_run_url(*load_stored_identity(folder))


def save_identity(folder: Path, uri: str, run_id: str, until_s: float = 0.0) -> None:
    """Save the MLflow run id, and the run time `until_s` up to which metrics are logged."""
    kept = {"uri": redact_credentials(uri), "run_id": run_id, "recorded_s": until_s}
    write_durably(folder / FILE, [json.dumps(kept).encode()])


def _load_id_file(folder: Path, uri: str) -> tuple[str, float]:
    try:
        kept = json.loads(read_file(folder / FILE))
        if redact_credentials(kept["uri"]) == redact_credentials(uri):
            return str(kept["run_id"]), float(kept["recorded_s"])
    except (OSError, ValueError, KeyError, TypeError, RecursionError):
        pass
    return "", 0.0
