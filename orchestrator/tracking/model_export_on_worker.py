"""Export of an MLflow model on a worker, so that the engine's host need not have the memory to build it."""

from __future__ import annotations

import mmap
import os
import zipfile
from collections.abc import Callable, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TypeAlias

import msgspec
from mlflow.entities import LoggedModel
from mlflow.protos import service_pb2

from ripieno.cluster.node_memory.kill_reasons import OUT_OF_MEMORY
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.cluster.zip_archives import extract_files, open_archive, zip_files
from ripieno.orchestrator.engine.core.messages import Cause, Ref
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.errors import NoPlace
from ripieno.orchestrator.records.stored_specs import parse_stored
from ripieno.orchestrator.runtime.result_files.final_results_payload import ModelFiles
from ripieno.orchestrator.runtime.workers.rpc_serialization import import_function, name_function
from ripieno.orchestrator.tracking.mlflow_destination import EXPORT_CLUSTER_VARIABLE

WriteFlavor: TypeAlias = Callable[[ModelFiles, Sequence[str], Path, LoggedModel], None]

WORK_ID = 1
WEIGHTS, EXAMPLE, EXPORTED = Ref("0.weights"), Ref("0.example"), Ref(f"{WORK_ID}.exported")


def export_on_worker(write: WriteFlavor, files: ModelFiles, folder: Path, logged: LoggedModel) -> bool:
    """Call `write` on a worker of the run's cluster, and unpack its files into `folder`.

    Returns:
        False if the run needs no such worker, if none is free, or if its node is lost or short of memory.

    Raises:
        WorkFailed: `write` raised.
    """
    address = os.environ.get(EXPORT_CLUSTER_VARIABLE)
    run = next((run for run in map(RunFolder, files.weights.parents[:2]) if run.journal.exists()), None)
    if not address or run is None or (started := JournalReader(run.journal, run.run).started()) is None:
        return False
    from ripieno.orchestrator.runtime.workers.ray_prestart import Prestart
    from ripieno.orchestrator.runtime.workers.temporary_worker import CodeLocation, launch_single_worker, needs_worker

    spec = parse_stored(started.spec)
    if not needs_worker(spec, address, uses_gpus=False):
        return False
    code = CodeLocation(started.folder, started.paths, started.hash_seed)
    try:
        with launch_single_worker(spec, Prestart(address), code, uses_gpus=False) as worker:
            for ref, file in ((WEIGHTS, files.weights), (EXAMPLE, files.example)):
                with file.open("rb") as opened, mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ) as content:
                    worker.folder.write(ref, [memoryview(content)])
            message = logged.to_proto().SerializeToString()
            worker.call(_export, name_function(write), files, message, inputs=(WEIGHTS, EXAMPLE), work_id=WORK_ID)
            with TemporaryDirectory() as scratch:
                Path(scratch, EXPORTED).write_bytes(worker.folder.read(EXPORTED))
                with open_archive(Path(scratch, EXPORTED)) as archive:
                    extract_files(archive, folder)
    except NoPlace:
        return False
    except WorkFailed as error:
        if error.failure.cause in (Cause.LOST_NODE, Cause.OUT_OF_MEMORY) or OUT_OF_MEMORY in error.failure.message:
            return False
        raise
    return True


def _export(values: SharedFolder, writer: str, files: ModelFiles, message: bytes) -> None:
    write, logged = import_function(writer), LoggedModel.from_proto(service_pb2.LoggedModel.FromString(message))
    with TemporaryDirectory() as scratch:
        weights, example, folder = (Path(scratch, name) for name in (files.weights.name, "example", "model"))
        weights.write_bytes(values.read(WEIGHTS))
        example.write_bytes(values.read(EXAMPLE))
        write(msgspec.structs.replace(files, weights=weights, example=example), (), folder, logged)
        names = [str(file.relative_to(folder)) for file in folder.rglob("*") if file.is_file()]
        values.write(EXPORTED, [zip_files(folder, names, zipfile.ZIP_STORED)])
