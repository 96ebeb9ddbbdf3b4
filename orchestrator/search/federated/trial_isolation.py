"""The entry point of federated trials. One over a Flower app gets its own process and working directory.

Flower starts new processes for each run, so its apps cache their data in modules, and keep state in files.
"""

from __future__ import annotations

import io
import os
import sys
from collections.abc import Hashable, Mapping
from multiprocessing.connection import Connection
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import msgspec
import torch

from ripieno._shared.code_importer import get_active_files, is_copy
from ripieno._shared.run_logging import log_scope, mute_logging
from ripieno._shared.run_logging.log_functions import write_file
from ripieno._shared.run_logging.scope import get_scope
from ripieno.orchestrator.engine.core.messages import Json
from ripieno.orchestrator.runtime.user_code.private_working_copy import WorkingCopy
from ripieno.orchestrator.runtime.user_code.written_files import WrittenFiles
from ripieno.orchestrator.runtime.workers.isolated_process import IdleProcesses, IsolatedProcess
from ripieno.orchestrator.runtime.workers.worker_process_setup import TaskSettings, init_worker_context
from ripieno.orchestrator.search.federated.trial_execution import FederatedTrialParams, run_segment
from ripieno.orchestrator.search.strategy.trial_records import WROTE
from ripieno.trainers import Context, Tensors, decode, encode, fingerprint
from ripieno.trainers.determinism import get_determinism
from ripieno.trainers.operations.operation_interface import Outputs
from ripieno.trainers.tasks.flower.flower_task import FlowerTask
from ripieno.trainers.tensors.safetensors_encoding import wrap_bytes

FILES = "files"
"""The tensor of the output "optimizer" with the files that the trial has written, and their folder in its artifacts."""

MAX_SHARED_PATHS = 50

_idle = IdleProcesses[IsolatedProcess]()


class _Segment(NamedTuple):
    """A request to a trial's process. `files` are those to restore."""

    request: FederatedTrialParams
    inputs: Mapping[str, bytearray]
    files: Mapping[str, bytes]
    is_logged: bool


def run_federated_trial(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Run a segment of a trial; see `run_segment`. Further metrics: WROTE<path>."""
    request = msgspec.convert(params, FederatedTrialParams)
    task = context.task
    if not isinstance(task, FlowerTask):
        return run_segment(inputs, request, context)
    return _run_isolated(inputs, request, _describe_process(task, request, context), context)


def _run_isolated(
    inputs: Mapping[str, Tensors], request: FederatedTrialParams, settings: TaskSettings, context: Context
) -> Outputs:
    state = dict(inputs.get("optimizer", {}))
    stored = state.pop(FILES, None)
    files: dict[str, bytes] = {}
    process = _idle.take(_identify(settings, request, request.start, inputs))
    if process is None:
        process = IsolatedProcess(f"trial {request.number}", __name__, settings)
        files = {} if stored is None else msgspec.msgpack.decode(stored.numpy().tobytes())
    is_logged = (scope := get_scope()) is not None and scope.destination is not None
    segment = _Segment(request, _encode_values({**inputs, "optimizer": state}), files, is_logged)
    encoded, metrics, files = process.ask(segment, context.interrupted)
    outputs = _decode_values(encoded)
    if "optimizer" not in outputs:  # the trial has ended
        process.close()
        for name in filter(str.isprintable, files):
            write_file(f"{FILES}/{name.replace('../', 'parent/')}", io.BytesIO(files[name]))
        return outputs, metrics
    _idle.keep(_identify(settings, request, request.end, outputs), process)
    if not request.configure().aggregation.is_flower_server:  # a new server repeats its rounds, and needs no old files
        packed = wrap_bytes(msgspec.msgpack.encode(files, order="sorted"))
        outputs["optimizer"] = {**outputs["optimizer"], FILES: packed}
    return outputs, metrics


def _identify(
    settings: TaskSettings, request: FederatedTrialParams, rounds: float, values: Mapping[str, Tensors]
) -> Hashable:
    """Return what a process must have in common with a segment to continue with it."""
    trial = (settings, request.number, request.first, request.federate, request.model, request.config)
    return msgspec.json.encode(trial, order="sorted"), rounds, fingerprint(values.get("weights", {}))


def _describe_process(task: FlowerTask, request: FederatedTrialParams, context: Context) -> TaskSettings:
    return TaskSettings(
        task._import_path,
        context.seed,
        torch.get_num_threads(),
        str(context.device),
        evaluation_batch=context.evaluation_batch,
        deterministic=get_determinism(),
        evaluation_precision=context.evaluation_precision,
        compute=msgspec.structs.replace(task._compute, clients=request.configure().population),
    )


def _encode_values(values: Mapping[str, Tensors]) -> dict[str, bytearray]:
    return {name: bytearray().join(encode(value)) for name, value in values.items()}


def _decode_values(encoded: Mapping[str, bytearray]) -> dict[str, Tensors]:
    return {name: decode(memoryview(data)) for name, data in encoded.items()}


def serve(connection: Connection, settings: TaskSettings) -> None:
    """Answer each `_Segment` with its outputs, its metrics and the trial's files; see `IsolatedProcess`."""
    with TemporaryDirectory(prefix="ripieno-trial-") as root:
        segment: _Segment = connection.recv()
        copy = WorkingCopy(Path.cwd(), Path(root))
        copy.create()
        copy.write_changes(segment.files)
        # so that paths from `__file__` are private too
        sys.path[:] = [folder if is_copy(folder) else copy.translate(folder) for folder in sys.path]
        if sources := get_active_files():
            sources.add_locations(copy.translate)
        os.chdir(copy.folder)
        written = WrittenFiles()
        context = init_worker_context(settings)
        while True:
            request = segment.request
            with log_scope(f"trial-{request.number}", round(request.end)) if segment.is_logged else mute_logging():
                outputs, metrics = run_segment(_decode_values(segment.inputs), request, context)
            metrics = _add_shared_paths(metrics, written, copy)
            connection.send((_encode_values(outputs), metrics, copy.read_changes()))
            segment = connection.recv()


def _add_shared_paths(metrics: Mapping[str, float], written: WrittenFiles, copy: WorkingCopy) -> dict[str, float]:
    """Return the metrics with WROTE<path> for just those written files that other trials can see."""
    by_server = [name.removeprefix(WROTE) for name in metrics if name.startswith(WROTE)]
    shared = sorted(path for path in {*by_server, *written.list_paths()} if not copy.is_private(path))
    others = {name: value for name, value in metrics.items() if not name.startswith(WROTE)}
    return others | {WROTE + path: 1.0 for path in shared[:MAX_SHARED_PATHS]}
