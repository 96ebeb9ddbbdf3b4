"""The process in which a project's ServerApp runs."""

from __future__ import annotations

import os
import sys
from contextlib import closing, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from threading import Lock
from typing import NoReturn

from flwr.app import Context, RecordDict
from flwr.serverapp import ServerApp

from ripieno.orchestrator.core.event_and_action_types import Failure
from ripieno.orchestrator.user_code.written_files import WrittenFiles
from ripieno.orchestrator.verbs.flower.simulation.app_loading import load_app, seed_process
from ripieno.orchestrator.verbs.flower.simulation.client_processes import RUN_ID, ClientProcesses
from ripieno.orchestrator.verbs.flower.simulation.reports import ProjectSettings, Report
from ripieno.orchestrator.verbs.flower.simulation.round_observer import RoundObserver
from ripieno.orchestrator.verbs.flower.simulation.simulated_grid import SERVER_NODE_ID, SimulatedGrid
from ripieno.trainers.tasks.flower.project_file import read_project


class _WorkerLink:
    """The connection to the worker. It ends the process without an exception, which the project could catch."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._sending = Lock()

    def send(self, message: Report | Failure) -> None:
        with self._sending, suppress(OSError):
            self._connection.send(message)

    def wait(self) -> None:
        """Wait until the worker asks for the next report."""
        try:
            self._connection.recv()
        except (EOFError, OSError):
            os._exit(0)

    def abort(self, failure: Failure) -> NoReturn:
        self.send(failure)
        os._exit(1)


def serve(connection: Connection, settings: ProjectSettings) -> None:
    """Run the project in its folder, and answer each request with a `Report`; see `IsolatedProcess`."""
    worker = _WorkerLink(connection)
    worker.wait()
    project = read_project(Path(settings.project).resolve())
    project.require_apps()
    os.chdir(project.folder)
    sys.path.insert(0, str(project.folder))
    written = WrittenFiles()
    clients = ClientProcesses(project, settings, worker.abort)

    def send(report: Report) -> None:
        report.activity, report.states = clients.take_news()
        report.written = written.list_paths()
        worker.send(report)
        if not report.is_finished:
            worker.wait()

    with closing(clients):
        seed_process(settings.seed)
        grid = SimulatedGrid(clients, settings, worker.abort)
        app = load_app(project, "serverapp", ServerApp)
        clients.wait_until_loaded()
        context = Context(RUN_ID, SERVER_NODE_ID, {}, RecordDict(), project.build_run_config(settings.run_config))
        observer = RoundObserver(send, grid.require_nodes)
        grid.on_push = observer.note_messages
        with observer.observe():
            app(grid, context)
