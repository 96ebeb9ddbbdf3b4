"""MLflow tracking. A separate writer process does all logging, so an MLflow failure never affects the run.

Start at `mlflow_tracker.py`, the engine's side of `mlflow_writer_process.py`. Its part of `trainers/` is
`standalone_predictor.py`, which a registered model runs. Users' code logs through `ripieno/_shared/run_logging/`.
"""

from ripieno.orchestrator.engine.storage.git_status import get_git_commit
from ripieno.orchestrator.runtime.result_files.final_results_payload import (
    ChildRun,
    FinalRecord,
    ModelFiles,
    ParentRun,
    load_final,
)
from ripieno.orchestrator.tracking.mlflow_destination import Destination
from ripieno.orchestrator.tracking.mlflow_tracker import Tracker, TrackingReport

__all__ = [
    "ChildRun",
    "Destination",
    "FinalRecord",
    "ModelFiles",
    "ParentRun",
    "Tracker",
    "TrackingReport",
    "get_git_commit",
    "load_final",
]
