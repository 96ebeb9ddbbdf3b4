"""The MLflow status and model registration in a run's outcome."""

from __future__ import annotations

from dataclasses import replace

from ripieno.orchestrator.records.summary.registration_outcome import apply_registration
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.tracking.mlflow_tracker import TrackingReport

LABELS = ("registered", "not registered", "registry", "not recorded", "in MLflow")


def apply_report(outcome: Outcome, report: TrackingReport, registered_as: str | None) -> Outcome:
    """Return the outcome with this report in place of any earlier one."""
    rows = [row for row in outcome.rows if row[0] not in LABELS]
    if (name := registered_as) and outcome.weights_sha256:
        rows.append(("registered", report.model_uri) if report.registered else ("not registered", name))
        rows += [("registry", report.registry)] if report.registry else []
        outcome = apply_registration(outcome, [] if report.registered else [name], report.cause)
    rows += [] if report.complete or outcome.unregistered else [("not recorded", report.message)]
    rows += [("in MLflow", report.remark)] if report.remark else []
    return replace(outcome, rows=tuple(rows), mlflow_run_id=report.mlflow_run_id or "")
