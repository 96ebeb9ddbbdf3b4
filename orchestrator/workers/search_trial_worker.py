"""The worker of a search over a function or command. It runs no user code itself, so no trial can crash or block it."""

from __future__ import annotations

import json
import os
import signal
import weakref
from bdb import BdbQuit
from collections import deque
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from socket import gethostname

import msgspec
from safetensors.numpy import load

from ripieno.cluster.worker_connections import WorkerSession
from ripieno.orchestrator.core.engine_interfaces import Values
from ripieno.orchestrator.core.event_and_action_types import HOST, Ref, Work
from ripieno.orchestrator.journal.records import Started
from ripieno.orchestrator.search_objectives.trial_executor import ObjectiveExecutor, ObjectiveSettings
from ripieno.orchestrator.searching.space_parsing import read_space, walk_parameters
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.user_code.import_path import add_import_paths
from ripieno.orchestrator.worker_pools.executor_interface import Execute, WorkFailed
from ripieno.orchestrator.workers.worker_main_loop import WorkerSettings, serve_work

ENTRY = "ripieno.orchestrator.workers.search_trial_worker:serve"
"""Entry point for a launcher's `Member`. It takes the result of `encode_argument`."""


def build_objective_settings(spec: Spec, started: Started) -> ObjectiveSettings:
    search = spec.search
    assert search is not None
    return ObjectiveSettings(
        search.objective or "",
        tuple(search.command or ()),
        tuple(parameter.name for _, parameter in walk_parameters(read_space(search.space)[0])),
        search.metric,
        search.mode is not None,
        search.max_step,
        (*started.paths, started.folder),
        started.folder,
        str(Path(started.folder, spec.state, started.run, "trials")),
    )


def encode_argument(worker: WorkerSettings, spec: Spec, started: Started) -> str:
    assert spec.search is not None
    threads = spec.search.trials_per_worker if spec.search.trial_resources else 1
    return json.dumps([worker.to_json(), msgspec.to_builtins(build_objective_settings(spec, started)), threads])


def make_debug_executor(spec: Spec, started: Started, values: Values) -> Execute:
    """Return an executor that runs a function on a thread of this process, so that `breakpoint()` stops in it."""
    add_import_paths(*started.paths)

    def read_pickle(ref: Ref) -> bytes:
        return b"".join(tensor.numpy().tobytes() for tensor in values.get(ref).values())

    executor = ObjectiveExecutor(build_objective_settings(spec, started), read_pickle, in_process=True)

    def execute(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
        try:
            return executor.execute(work)
        except WorkFailed as error:  # a debug run stops at a failure that has a cause
            if not error.failure.traceback:
                raise
            executor.close()
            raise WorkFailed(error.failure) from BdbQuit() if error.failure.message == "BdbQuit" else error

    weakref.finalize(execute, executor.close)
    return execute


def serve(argument: str) -> None:
    """Connect to the engine and run trials until it disconnects. Raises as `WorkerSession.take`."""
    worker_json, objective_data, threads = json.loads(argument)
    worker, objective = WorkerSettings.from_json(worker_json), msgspec.convert(objective_data, ObjectiveSettings)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the engine handles Ctrl-C
    if Path(objective.folder).is_dir():
        os.chdir(objective.folder)
    elif not Path(objective.trials_folder).parent.is_dir():
        # This node works in a copy of the project. Creating the original's path would make it look present.
        objective = replace(objective, trials_folder=str(Path.cwd() / "trials"))
    add_import_paths(*objective.folders)

    def read_pickle(ref: Ref) -> bytes:
        return b"".join(array.tobytes() for array in load(bytes(session.folder.read(ref))).values())

    def work() -> None:
        deque(serve_work(session, executor.execute, worker.extra_s), maxlen=0)

    with (
        closing(ObjectiveExecutor(objective, read_pickle)) as executor,
        WorkerSession(
            worker.endpoint, worker.name, slots=worker.slots, labels={HOST: gethostname()}, share=worker.share
        ) as session,
    ):
        pool = ThreadPoolExecutor(threads, thread_name_prefix="trials")
        # The first loop to end, by an error or because the engine has left, ends the process and with it all trials.
        next(as_completed([pool.submit(work) for _ in range(threads)])).result()
