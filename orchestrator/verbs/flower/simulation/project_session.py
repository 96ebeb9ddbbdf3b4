"""A running Flower project, as its worker sees it, and the operation that takes its next round."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import msgspec
import torch

from ripieno.cluster.text_sanitizing import sanitize_text
from ripieno.orchestrator.core.event_and_action_types import CHECKPOINT, Cause, Failure, Json
from ripieno.orchestrator.user_code.written_files import format_paths
from ripieno.orchestrator.verbs.federate.strategy.excluded_clients import describe_untrained
from ripieno.orchestrator.verbs.flower.simulation.reports import ProjectSettings, Report
from ripieno.orchestrator.verbs.flower.strategy import FINISHED, HAS_WEIGHTS, NOTES, ROUND, TOTAL_ROUNDS
from ripieno.orchestrator.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.workers.isolated_process import IdleProcesses, IsolatedProcess
from ripieno.trainers import Context, Tensors, fingerprint
from ripieno.trainers.operations.operation_interface import Outputs
from ripieno.trainers.tensors.safetensors_encoding import wrap_bytes

SERVER_MODULE = "ripieno.orchestrator.verbs.flower.simulation.server_process"
NOT_REPEATABLE = (
    "the ServerApp's state was lost with its process, and repeating the finished rounds gave other weights. The "
    "project has changed, has unseeded randomness, or reads files that it wrote. Start a new run"
)


class ProjectSession:
    """A project's processes. Its server waits between reports.

    Attributes:
        report: The latest report.
        has_learned: The global model has changed since the first report.
    """

    def __init__(self, settings: ProjectSettings) -> None:
        self._process = IsolatedProcess("the ServerApp", SERVER_MODULE, settings)
        self._initial = ""
        self.report = Report()
        self.has_learned = False

    @property
    def weights(self) -> Tensors:
        return {name: torch.from_numpy(array) for name, array in self.report.arrays.items()}

    def advance(self, interrupted: Callable[[], bool] = bool) -> None:
        """Let the server run until its next report, unless it has finished. Raises WorkFailed."""
        if self.report.is_finished:
            return
        try:
            self.report = self._process.ask(None, interrupted)
        except WorkFailed as error:
            if error.failure.cause is Cause.PREEMPTED:
                raise
            # a retry would repeat all rounds, only to fail again
            raise WorkFailed(error.failure._replace(cause=Cause.UNFIT)) from None
        if not self.has_learned:
            self._initial = self._initial or fingerprint(self.weights)
            self.has_learned = fingerprint(self.weights) != self._initial
        if self.report.is_finished:
            self.close()
            self.require_working_clients()

    def require_working_clients(self) -> None:
        """Raise WorkFailed if all training has failed so far, or all other messages have."""
        activity = self.report.activity
        successes = activity.updates if activity.requested_updates else activity.replies
        if not successes and (failures := activity.failures.rows()):
            raise self.fail(f"all clients failed, such as {failures[0][1]}")

    def fail(self, reason: str) -> WorkFailed:
        """End the project, and return the error to raise."""
        self.close()
        return WorkFailed(Failure(Cause.UNFIT, reason))

    def close(self) -> None:
        self._process.close()


class RoundParams(msgspec.Struct, frozen=True):
    """The project, and the number of its reports that the run has received."""

    settings: ProjectSettings
    reports: int


_idle = IdleProcesses[ProjectSession]()


def run_project_round(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Output the project's next report, as CHECKPOINT and NOTES. The input "weights" is the previous CHECKPOINT.

    If the project is not running on this worker, its earlier rounds are repeated, and must lead to "weights".
    """
    request = msgspec.convert(params, RoundParams)
    project = (Path.cwd(), msgspec.json.encode(request.settings, order="sorted"))
    before = fingerprint(inputs.get("weights", {}))
    session = _idle.take((project, request.reports, before))
    if session is None:
        session = ProjectSession(request.settings)
        for _ in range(request.reports):
            session.advance(context.interrupted)
        if fingerprint(session.weights) != before:
            raise session.fail(NOT_REPEATABLE)
    session.advance(context.interrupted)
    report = session.report
    if not report.is_finished:
        _idle.keep((project, request.reports + 1, fingerprint(session.weights)), session)
    notes = [(label, sanitize_text(text)) for label, text in _summarize(session, request.settings)]
    outputs = {CHECKPOINT: session.weights, NOTES: {NOTES: wrap_bytes(json.dumps(notes).encode())}}
    return outputs, {
        **report.metrics,
        ROUND: float(report.round),
        TOTAL_ROUNDS: float(report.total_rounds),
        FINISHED: float(report.is_finished),
        HAS_WEIGHTS: float(bool(report.arrays)),
    }


def _summarize(session: ProjectSession, settings: ProjectSettings) -> Iterator[tuple[str, str]]:
    report = session.report
    activity = report.activity
    if report.strategy:
        yield "strategy", report.strategy
    elif report.arrays:
        yield "own loop", "the model is the arrays that the server last sent to all of a round's clients"
    yield "client updates", f"{activity.updates:,} from {activity.trained:,} of {settings.clients:,} clients"
    yield from activity.failures.rows()
    if report.written:
        paths = format_paths([path.removeprefix(f"{Path.cwd()}{os.sep}") for path in report.written])
        yield "project wrote", f"{paths}; other runs of the project share these files"
    if not report.is_finished:
        return
    if (report.strategy or activity.requested_updates) and (
        warning := describe_untrained(activity.trained, settings.clients, activity.requested_updates - activity.updates)
    ):
        yield "warning", warning
    if not report.arrays:
        yield (
            "warning",
            "the run has saved no model: no Flower Strategy held a final one, and none was sent for evaluation",
        )
    elif not session.has_learned:
        yield "warning", "the strategy never changed the global model, so the saved weights are the initial ones"
