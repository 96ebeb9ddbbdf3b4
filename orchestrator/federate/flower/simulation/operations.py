"""The work items of a Flower project."""

from __future__ import annotations

import json
import os
import secrets
from collections.abc import Hashable, Iterator, Mapping
from pathlib import Path

import msgspec
from msgspec import structs

from ripieno._shared.warning_kinds import Warn
from ripieno.cluster.text_sanitizing import sanitize_text
from ripieno.orchestrator.engine.core.messages import (
    CAUGHT_ERROR,
    CHECKPOINT,
    FLOWER_CLIENT,
    FLOWER_ROUND,
    FLOWER_SERVER,
    Cause,
    Failure,
    Json,
)
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.federate.flower.simulation.project_session import (
    ClientSession,
    ProjectSession,
    ServerSession,
    compute_checksum,
)
from ripieno.orchestrator.federate.flower.simulation.reports import ProjectSettings, ServerRequest
from ripieno.orchestrator.federate.flower.strategy.message_routing import (
    CHECKSUM,
    HAS_MORE,
    IS_BLOCKED,
    MESSAGE,
    REPLY,
    RUN_ID,
    Action,
)
from ripieno.orchestrator.federate.flower.strategy.project_rounds import (
    FINISHED,
    HAS_WEIGHTS,
    NOTES,
    ROUND,
    TOTAL_ROUNDS,
)
from ripieno.orchestrator.federate.strategy.excluded_clients import describe_untrained
from ripieno.orchestrator.runtime.user_code.written_files import format_paths
from ripieno.orchestrator.runtime.workers.isolated_process import IdleProcesses
from ripieno.trainers import Context, Tensors
from ripieno.trainers.operations.operation_interface import Outputs
from ripieno.trainers.tensors.safetensors_encoding import view_bytes, wrap_bytes

MAX_RUN_ID = 2**31 - 1  # projects also use it as a seed
DATA = "data"
"""The tensor of a message or reply."""


class ProjectParams(msgspec.Struct, frozen=True):
    """The parameters of all of a project's work items.

    Attributes:
        reports: The number of reports that the server has made before.
        starts: The number of times that the run has started its server.
        expected: The checksum of the next report, if the server is repeating it.
        capacity, patience_s: See `ServerRequest` and `ClientSession.deliver`.
    """

    settings: ProjectSettings
    reports: int = 0
    action: Action = Action.START
    starts: int = 0
    expected: int | None = None
    client: int = 0
    capacity: int = 0
    patience_s: float = 0.0


_servers = IdleProcesses[ServerSession](1)
_clients = IdleProcesses[ClientSession](1)
_projects = IdleProcesses[ProjectSession]()


def run_project_operation(
    kind: str, inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context
) -> Outputs:
    """Run FLOWER_SERVER, FLOWER_CLIENT, FLOWER_ROUND, or the preparation of a worker."""
    operations = {FLOWER_SERVER: _run_server, FLOWER_CLIENT: _run_client, FLOWER_ROUND: _run_round}
    return operations.get(kind, _run_client)(inputs, msgspec.convert(params, ProjectParams), context)


def _identify(settings: ProjectSettings, *state: int) -> Hashable:
    return Path.cwd(), msgspec.json.encode(settings, order="sorted"), state


def _run_server(inputs: Mapping[str, Tensors], params: ProjectParams, context: Context) -> Outputs:
    """Start the server, check that it is there, or exchange the replies in `inputs` for a report or for messages."""
    if params.action is Action.START:
        settings = structs.replace(params.settings, run_id=params.settings.run_id or 1 + secrets.randbelow(MAX_RUN_ID))
        _servers.keep(_identify(settings, params.starts), ServerSession(settings))
        return {}, {RUN_ID: float(settings.run_id)}
    key = _identify(params.settings, params.starts)
    if (session := _servers.take(key)) is None:
        raise WorkFailed(Failure(Cause.PREEMPTED, "the ServerApp has ended with its worker"))
    outputs = _exchange(session, inputs, params, context) if params.action is Action.DELIVER else ({}, {})
    if not session.report.is_finished:
        _servers.keep(key, session)
    return outputs


def _exchange(
    session: ServerSession, inputs: Mapping[str, Tensors], params: ProjectParams, context: Context
) -> Outputs:
    replies = [bytes(view_bytes(reply[DATA])) for reply in inputs.values()]
    news = session.exchange(ServerRequest(replies, params.capacity, params.patience_s), context.interrupted)
    if news.report is None:
        messages = {f"{MESSAGE}{message.client}": message for message in news.messages}
        calls = {name: {DATA: wrap_bytes(message.call)} for name, message in messages.items()}
        timeouts_s = {name: message.timeout_s for name, message in messages.items()}
        return calls, {**timeouts_s, HAS_MORE: float(news.has_more), IS_BLOCKED: float(news.is_blocked)}
    if params.expected is not None:
        session.require_checksum(params.expected)
        if not news.report.is_finished:
            return {}, {CHECKSUM: float(session.checksum)}
    outputs, metrics = _export_report(session, params.settings)
    return outputs, {**metrics, CHECKSUM: float(session.checksum)}


def _run_client(inputs: Mapping[str, Tensors], params: ProjectParams, context: Context) -> Outputs:
    """Start or stop the clients' process, or deliver the input MESSAGE. There is no REPLY if the client needs longer.

    A restarted server gets new processes, since clients may keep state in their modules.
    """
    key = _identify(params.settings, params.starts)
    unused = _identify(structs.replace(params.settings, run_id=0), 0)
    session = _clients.take(key) or _clients.take(unused)
    if params.action is Action.STOP:
        if session is not None:
            session.close()
        return {}, {}
    if session is None:
        _clients.close()
        session = ClientSession(params.settings)
    session.wait_until_loaded(context.interrupted)
    reply = None
    if params.action is Action.DELIVER:
        call = bytes(view_bytes(inputs[MESSAGE][DATA]))
        reply = session.deliver(params.client, call, params.patience_s, context.interrupted)
    _clients.keep(key, session)
    if reply is None:
        return {}, {}
    return {REPLY: {DATA: wrap_bytes(reply.data)}}, {CAUGHT_ERROR: 1.0} if reply.has_error else {}


def _run_round(inputs: Mapping[str, Tensors], params: ProjectParams, context: Context) -> Outputs:
    """Compute the next report on this worker alone. The optional input "weights" is the previous CHECKPOINT.

    If the project is not running here, its earlier rounds are repeated, and must lead to "weights".
    """
    before = compute_checksum(inputs.get("weights", {}))
    session = _projects.take(_identify(params.settings, params.reports, before))
    if session is None:
        session = ProjectSession(params.settings)
        for _ in range(params.reports):
            session.advance(context.interrupted)
        if "weights" in inputs:
            session.require_checksum(before)
    session.advance(context.interrupted)
    if not session.report.is_finished:
        _projects.keep(_identify(params.settings, params.reports + 1, session.checksum), session)
    return _export_report(session, params.settings)


def _export_report(session: ServerSession, settings: ProjectSettings) -> Outputs:
    report = session.report
    notes = [(label, sanitize_text(text)) for label, text in _summarize(session, settings)]
    outputs = {CHECKPOINT: session.weights, NOTES: {NOTES: wrap_bytes(json.dumps(notes).encode())}}
    return outputs, {
        **report.metrics,
        ROUND: float(report.round),
        TOTAL_ROUNDS: float(report.total_rounds),
        FINISHED: float(report.is_finished),
        HAS_WEIGHTS: float(bool(report.arrays)),
    }


def _summarize(session: ServerSession, settings: ProjectSettings) -> Iterator[tuple[str, str]]:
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
        yield Warn.WEAKER.row(warning)
    if not report.arrays:
        yield Warn.AS_WRITTEN.row(
            "the run has saved no model: no Flower Strategy held a final one, and none was sent for evaluation"
        )
    elif not session.has_learned:
        yield Warn.AS_WRITTEN.row(
            "the strategy never changed the global model, so the saved weights are the initial ones"
        )
