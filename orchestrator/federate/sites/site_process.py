"""A site: an independently started federated client with private data, which connects to a run and works for it."""

from __future__ import annotations

import time
import traceback
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from tempfile import gettempdir

from ripieno.cluster.text_sanitizing import MAX_REASON_CHARS, sanitize_cell, sanitize_text
from ripieno.cluster.worker_connections import EngineGone, Refused, WorkerSession
from ripieno.cluster.worker_connections.federated_site_authentication import DECLINED, make_site_credentials
from ripieno.orchestrator.engine.core.messages import Cause
from ripieno.orchestrator.engine.storage.run_folder import SHARED_PREFIX
from ripieno.orchestrator.federate.sites.accepted_spec import (
    AcceptedWork,
    CheckSpec,
    accept_task_settings,
    flatten_settings,
    list_task_settings,
    load_accepted_spec,
)
from ripieno.orchestrator.federate.sites.request_guard import RequestGuard, RunMemory, format_changes
from ripieno.orchestrator.federate.sites.sharded_training import make_sharded_runner
from ripieno.orchestrator.federate.sites.site_config import SiteConfig, check_config
from ripieno.orchestrator.federate.sites.site_errors import CannotJoin, Refusal, ServerUnreachable, SiteRejected
from ripieno.orchestrator.federate.sites.site_records import SiteRecords, open_records
from ripieno.orchestrator.federate.sites.site_task import (
    load_site_context,
    require_same_interface,
    require_server_interface,
)
from ripieno.orchestrator.runtime.workers.work_item_execution import RunOperation
from ripieno.orchestrator.runtime.workers.worker_main_loop import serve_work
from ripieno.orchestrator.runtime.workers.worker_process_setup import TaskSettings
from ripieno.orchestrator.spec import Spec
from ripieno.trainers import run_kind
from ripieno.trainers.model_interface import ModelInterface

PAUSE_S = 1.0
"""Pause between two sessions."""


def join(site: SiteConfig, report: Callable[[str], None], check_spec: CheckSpec) -> None:
    """Take part in successive runs at the server's address, reporting progress through `report`.

    Returns after one run if `site.once` is set, and otherwise when no new run appears in time.

    Raises:
        CannotJoin: The certificate, data, address, task or state folder is invalid; the site has neither a spec nor
            `trust_server`; or it refuses the run.
        SpecInvalid: The accepted spec is invalid.
        SiteRejected: The server rejected the site.
        ServerUnreachable: The server is unreachable at the start or during a run.
    """

    def notify(line: str) -> None:
        report(sanitize_cell(line))  # most lines quote the server

    identity, address = check_config(site)
    spec = load_accepted_spec(site, identity.name, check_spec)
    notify(f"accepting only the spec {site.spec}" if spec else "trusting the server with all settings")
    records = open_records(site, identity.name, spec, notify)
    values = Path("/dev/shm") if Path("/dev/shm").is_dir() else Path(gettempdir())
    credentials = make_site_credentials(address, identity, values / f"{SHARED_PREFIX}site")
    released = False
    memory = RunMemory("")
    while True:
        try:
            with WorkerSession(credentials, identity.name, patience_s=site.patience_s, report=notify) as session:
                if (welcome := session.welcome()) is not None:
                    released = False
                    memory = memory if memory.run == welcome.run else RunMemory(welcome.run)
                    _serve_session(site, spec, session, records, memory, notify)
        except Refused as refused:
            raise SiteRejected(identity.name, str(address), refused.reason) from None
        except EngineGone as error:
            if not released:
                check_config(site)  # its certificate may have expired meanwhile
                raise ServerUnreachable(str(address), site.patience_s, error.last) from None
            notify(f"left: no server answered at {address} for {site.patience_s:g} s")
            return
        if session.replaced:
            raise SiteRejected(identity.name, str(address), session.ended)
        if site.once:
            notify(f"left: {session.ended}")
            return
        released = True
        notify(f"{session.ended}; waiting up to {site.patience_s:g} s for the run to resume or for a new run to start")
        time.sleep(PAUSE_S)


def _serve_session(
    site: SiteConfig,
    spec: Spec | None,
    session: WorkerSession,
    records: SiteRecords,
    memory: RunMemory,
    notify: Callable[[str], None],
) -> None:
    """Work for one session. Raises CannotJoin, after telling the server as much of the reason as it may know."""
    welcome = session.welcome()
    if welcome is None:
        return
    try:
        asked = TaskSettings.from_engine(welcome.settings)
        notify(f"joined run {welcome.run} at {site.address} as {session.worker}: {asked.task}, data {site.data}")
        notify(f"settings of the run: {_describe_settings(asked)}")
        training = accept_task_settings(spec, welcome.settings) if spec else asked
        if training.deterministic == "auto" and site.device != "cpu":  # only the site knows its device
            training = replace(training, deterministic="off")
        context = load_site_context(site, training)
        if spec:
            require_same_interface(context, ModelInterface.from_json(asked.compute.interface))
        else:
            require_server_interface(context)
        accepted = AcceptedWork(spec, session.worker, context) if spec else None
        guard = RequestGuard(session, context, _make_runner(site, training, session), accepted, records, memory, notify)
    except Exception as error:  # the task and its data may raise anything
        raise _decline_run(error, session, records, memory.run) from error
    for _, result in serve_work(session, guard.execute, screen=guard.screen):
        if result.failure is not None and result.failure.cause is Cause.DEVICE_ERROR:
            session.close("the site's device failed")
            raise CannotJoin(
                f"--device {site.device} failed, and this process can no longer use it ({result.failure.message}). "
                "Run `ripieno site join` again"
            )


def _decline_run(error: Exception, session: WorkerSession, records: SiteRecords, run: str) -> CannotJoin:
    """Leave the session, and return the error for the site's owner."""
    if isinstance(error, Refusal):
        told = sanitize_text(error.reason, MAX_REASON_CHARS)
        explanation = str(error)
    else:
        type_name = type(error.__cause__ or error).__name__
        told = records.conceal_error(type_name, "".join(traceback.format_exception(error)))
        explanation = f"{error} (the server is told: {told})"
    records.record_answer({"run": run, "operation": "join", "error": told})
    session.close(DECLINED + told)
    return CannotJoin(sanitize_text(explanation))


def _describe_settings(training: TaskSettings) -> str:
    """Return the seed, and the other settings that are not at their defaults."""
    defaults = list_task_settings(TaskSettings(training.task, seed=-1))
    return format_changes(dict(flatten_settings(defaults)), dict(flatten_settings(list_task_settings(training))))


def _make_runner(site: SiteConfig, training: TaskSettings, session: WorkerSession) -> RunOperation:
    if site.processes == 1:
        return lambda kind, inputs, params, context: context.division.run(
            params, lambda own: run_kind(kind, inputs, own, context)
        )
    training = replace(
        training,
        device=site.device,
        folders=tuple(map(str, site.folders)),
        folder=str(Path.cwd()),
        ranks=site.processes,
        is_site=True,
        pass_sizes={},
        data=str(site.data.resolve()),
    )
    return make_sharded_runner(training, session.interrupted)
