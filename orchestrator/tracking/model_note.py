"""The description on a logged model's page, on which MLflow shows no tags. Writer process only."""

from __future__ import annotations

from mlflow.entities import LoggedModel
from mlflow.utils.mlflow_tags import MLFLOW_RUN_NOTE

from ripieno.orchestrator.tracking.mlflow_run import MlflowRun
from ripieno.orchestrator.tracking.mlflow_searches import find_final_model

HEADING = "Recorded by Ripieno:"
LABELS = {
    "ripieno.commit": "commit",
    "ripieno.commits": "all commits",
    "ripieno.dirty": "dirty",
    "ripieno.source_files": "source files",
    "ripieno.data.train": "train",
    "ripieno.data.validation": "validation",
    "ripieno.data.test": "test",
    "optimizer.lr": "learning rate",
    "chosen.method": "method",
    "ripieno.rerun": "run again",
}
LINE_LENGTH = 400


def describe_final_model(run: MlflowRun) -> None:
    """Give the run's model a description, unless it has one, which a person may have edited."""
    logged = find_final_model(run.client, run.run_id)
    if logged is not None and logged.model_id and MLFLOW_RUN_NOTE not in logged.tags:
        run.client.set_logged_model_tags(logged.model_id, {MLFLOW_RUN_NOTE: _format_note(logged)})


def _format_note(logged: LoggedModel) -> str:
    """Return Markdown with an indented block, in which users' names stay text."""
    facts = {**logged.params, **logged.tags}
    lines = [f"    {label:<14}{' '.join(facts[key].split())}" for key, label in LABELS.items() if facts.get(key)]
    return "\n".join([HEADING, "", *(line[:LINE_LENGTH] for line in lines)])
