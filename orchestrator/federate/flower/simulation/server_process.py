"""The process in which a project's ServerApp runs."""

from __future__ import annotations

import os
from contextlib import closing, suppress
from multiprocessing.connection import Connection
from threading import Lock, Thread
from typing import NoReturn

from flwr.app import Context, RecordDict
from flwr.serverapp import ServerApp

from ripieno.orchestrator.engine.core.messages import Failure
from ripieno.orchestrator.federate.flower.simulation.app_loading import enter_project, load_app, seed_process
from ripieno.orchestrator.federate.flower.simulation.mailbox import Mailbox
from ripieno.orchestrator.federate.flower.simulation.reports import ProjectSettings, Report, ServerNews
from ripieno.orchestrator.federate.flower.simulation.round_observer import RoundObserver
from ripieno.orchestrator.federate.flower.simulation.simulated_grid import SERVER_NODE_ID, SimulatedGrid
from ripieno.orchestrator.runtime.user_code.written_files import WrittenFiles
from ripieno.orchestrator.runtime.workers.work_item_execution import classify_error


class _WorkerLink:
    """The connection to the worker. It ends the process without an exception, which the project could catch."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._sending = Lock()
        self._is_closed = False

    def answer_requests(self, mailbox: Mailbox) -> None:
        """Answer until the last report."""
        news = ServerNews()
        try:
            while news.report is None or not news.report.is_finished:
                news = mailbox.exchange(self._connection.recv())
                self._send(news)
        except Exception as error:  # usually, the worker has closed the connection
            if not self._is_closed:
                self.abort(classify_error(error))

    def abort(self, failure: Failure) -> NoReturn:
        self._send(failure)
        os._exit(1)

    def close(self) -> None:
        """Leave the connection to the main thread, which may have an error to send."""
        with self._sending:
            self._is_closed = True

    def _send(self, message: ServerNews | Failure) -> None:
        with self._sending, suppress(OSError):
            if not self._is_closed:
                self._connection.send(message)


def serve(connection: Connection, settings: ProjectSettings) -> None:
    """Run the project's server, and answer each `ServerRequest` with `ServerNews`; see `IsolatedProcess`."""
    project = enter_project(settings.project)
    written = WrittenFiles()
    worker = _WorkerLink(connection)
    mailbox = Mailbox(worker.abort, reports_states=settings.reports_states)

    def publish(report: Report) -> None:
        report.written = written.list_paths()
        mailbox.publish(report)

    seed_process(settings.seed)
    grid = SimulatedGrid(mailbox, settings, worker.abort)
    observer = RoundObserver(publish, grid.require_nodes)
    observer.install()
    grid.on_push = observer.note_messages
    app = load_app(project, "serverapp", ServerApp)
    context = Context(settings.run_id, SERVER_NODE_ID, {}, RecordDict(), project.build_run_config(settings.run_config))
    connection.poll(None)  # the server's timeouts must not count the start of the clients
    answering = Thread(target=worker.answer_requests, args=(mailbox,), name="worker link", daemon=True)
    with closing(worker):
        answering.start()
        app(grid, context)
        observer.finish()
        answering.join()
