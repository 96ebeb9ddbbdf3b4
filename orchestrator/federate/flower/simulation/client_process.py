"""The process in which a worker runs a project's ClientApp."""

from __future__ import annotations

import pickle
import sys
from multiprocessing.connection import Connection

from flwr.app import Error, Message
from flwr.clientapp import ClientApp
from flwr.common.constant import ErrorCode

from ripieno.orchestrator.federate.flower.simulation.app_loading import enter_project, load_app, seed_process
from ripieno.orchestrator.federate.flower.simulation.reports import (
    ClientCall,
    ClientReply,
    PickledReply,
    ProjectSettings,
)
from ripieno.orchestrator.runtime.user_code.written_files import WrittenFiles
from ripieno.orchestrator.runtime.workers.work_item_execution import classify_error
from ripieno.trainers import keep_freed_memory
from ripieno.trainers.rng_seeding import derive_seed
from ripieno.trainers.tasks.flower.client_app_calls import build_node_config, call_client_app


def serve(connection: Connection, settings: ProjectSettings) -> None:
    """Confirm the import, and answer each pickled `ClientCall` with a `PickledReply`; see `IsolatedProcess`."""
    keep_freed_memory()
    project = enter_project(settings.project)
    run_config = project.build_run_config(settings.run_config)
    written = WrittenFiles()
    seed_process(settings.seed)
    app = load_app(project, "clientapp", ClientApp)
    connection.send(None)
    last_traceback = ""
    while True:
        call: ClientCall = pickle.loads(connection.recv())
        node_config = build_node_config(call.client, settings.clients)
        try:
            seed_process(derive_seed(settings.seed, f"client {call.client}", call.number))
            reply, state = call_client_app(app, call.message, node_config, run_config, call.state)
        except (Exception, SystemExit) as error:  # as in Flower, the strategy decides what a failure means
            failure = classify_error(error)
            is_new = failure.traceback not in ("", last_traceback)
            last_traceback = failure.traceback
            print(f"client {call.client} failed: {failure.traceback if is_new else failure.message}", file=sys.stderr)
            reply = Message(Error(ErrorCode.CLIENT_APP_RAISED_EXCEPTION, failure.message), reply_to=call.message)
            state = call.state
        changed = None if state == call.state else state
        pickled = pickle.dumps(ClientReply(call.client, reply, changed, written.take_new_paths()))
        connection.send(PickledReply(pickled, reply.has_error()))
