"""The dry run: one batch of every split through the model, loss and metrics, before training starts."""

from ripieno.trainers.dry_run.dry_run_driver import run_dry_run
from ripieno.trainers.dry_run.errors import describe_user_error
from ripieno.trainers.dry_run.input_and_report_types import DryRunPlan, Finding, FindingTopic, Metrics

__all__ = ["DryRunPlan", "Finding", "FindingTopic", "Metrics", "describe_user_error", "run_dry_run"]
