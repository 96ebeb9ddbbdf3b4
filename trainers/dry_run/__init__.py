"""The dry run: one batch of every split through the model, loss and metrics, before training starts."""

from ripieno.trainers.dry_run.errors import describe_user_error
from ripieno.trainers.dry_run.inputs_and_findings import DryRunPlan, Finding, FindingTopic, Metrics
from ripieno.trainers.dry_run.run import run_dry_run

__all__ = ["DryRunPlan", "Finding", "FindingTopic", "Metrics", "describe_user_error", "run_dry_run"]
