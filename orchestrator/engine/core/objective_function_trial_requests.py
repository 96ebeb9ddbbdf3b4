"""The work items of a search over a function or command, and the names of their results' metrics."""

from __future__ import annotations

from typing import Any

from msgspec import Struct

from ripieno.orchestrator.engine.core.messages import CHECKPOINT, Result

RUN_TRIAL = "objective"
"""Run a trial until it reports a step, ends, or has run for a while. Parameters:

    trial: Its number.
    config: If present, start the trial with this configuration. Otherwise continue it on the same worker.
    seed: If present, the trial repeats a finalist, with this seed in place of the run's.
    stop: If present, the trials to stop first.
    until: The step, or None. A function then waits in `report` for the next work item.
    wait_s: The time after which the work item ends although the trial runs on, or None.
    timeout_s: The time since its start after which the trial is killed, or None.
    cpu, gpus: If present, its cores, and the indices of its GPUs among the worker's.
    checkpoint: If present, the path of the checkpoint to continue from; see `storage.checkpoint_folders`.
    resume: With a checkpoint: its step, the metrics at that step, and whether the trial must load it.
    reported: If the trial starts again without a checkpoint: its latest metrics, and their step.
    state: If present, the path of the objective's latest state, which is stored like a checkpoint.
    study: For an Optuna objective; see `optuna_objective_study`.
    prune: If present, an Optuna objective's `should_prune` returns True from now on.
    replies: If present, the next piece of the advisor's messages to the trial. Each message is a line.

A report with a checkpoint ends the work item, and so does a question to the advisor. In the runs of earlier releases, a
checkpoint is a ZIP file in the input or output CHECKPOINT.
"""

STOP_TRIAL = "stop_objective"
"""Stop the trial with the number `trial`. For NO_TRIAL, wait a moment instead."""

NO_TRIAL = -1

ENDED, SECONDS = "ended", "seconds"
"""Metrics of a result: 1 if the trial is over, and the time since its start."""

PRUNED = "pruned"
"""A metric of the last result of a trial that raised `optuna.TrialPruned`."""

SAVED = "saved"
"""A metric of a result whose `TrialDetails` name a new checkpoint."""

STATE = "state"

PICKLE = "objective"
"""Name of the input that holds a pickled function."""

METRIC, POINT = "metric.", "point."
"""Prefixes of a result's metrics: the objective's latest values by name, and the main metric's new values by step."""

RETIRED_GPU = "retired_gpu."
"""Prefix of the metrics that a pool adds to a result, one for the index of each retired GPU of the worker."""

MAX_POINTS = 1000

MAX_PIECE_CHARS = 1 << 19
"""Size of the messages to or from an advisor that one work item or result carries."""


class TrialDetails(Struct, omit_defaults=True):
    """The `Result.report` of an objective that chooses its own configuration or saves a checkpoint.

    Attributes:
        config: New parameters.
        chosen: The whole configuration, which replaces the searcher's.
        distributions, attributes, study_attrs: Optuna's distributions, user attributes, and system attributes of the
            study, as JSON.
        optuna: At the trial's end: its "record" as JSON, the pickled "sampler", and a constraint that it "violated".
        requests: "stop" after `trial.study.stop()`, and "last" if the trial ends after its next report.
        messages: The next piece of the trial's messages to the advisor.
        changed: Only in the runs of earlier releases: the values outside the objective that the trial has changed.
        checkpoint: The path of the checkpoint that it has just reported.
        state: The path of the objective's new state. A work item that stops a trial may have it too.
        refusal: The reason why the search cannot go on with the objective's state.
    """

    config: dict[str, Any] = {}
    distributions: dict[str, str] = {}
    attributes: dict[str, str] = {}
    requests: dict[str, bool] = {}
    chosen: dict[str, Any] = {}
    study_attrs: dict[str, str] = {}
    optuna: dict[str, str] = {}
    messages: str = ""
    changed: dict[str, bool] = {}
    checkpoint: str = ""
    state: str = ""
    refusal: str = ""


def thin_points(points: list[tuple[float, float]]) -> None:
    """Drop every other point of a learning curve, except the last, until at most `MAX_POINTS` are left."""
    while len(points) > MAX_POINTS:
        del points[1:-1:2]


def split_logged(result: Result) -> tuple[bytes, Result]:
    """Take off the line of JSON, if any, that precedes a result's `TrialDetails`. It is logged, not journaled."""
    if not result.report.startswith(b"{"):
        return b"", result
    line, _, details = result.report.partition(b"\n")
    return line, result._replace(report=details)


def has_checkpoint(result: Result) -> bool:
    """Return True if a trial's work item has ended with a new checkpoint."""
    return SAVED in result.metrics or CHECKPOINT in result.outputs


def is_checkpoint_path(ref: str) -> bool:
    """Return True if a checkpoint's reference is the path of a folder. Earlier releases stored a value instead."""
    return "/" in ref
