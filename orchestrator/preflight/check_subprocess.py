"""The checks that execute user code, in a short-lived child process, so that the engine never holds a model."""

from __future__ import annotations

import json
import os
import socket
import sys
from collections.abc import Mapping, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from ripieno.cluster.forkserver import Child, ChildEnded, ForkServer, ForkServerUnavailable
from ripieno.orchestrator.preflight.check_environment import check_user_code
from ripieno.orchestrator.preflight.unexpected_errors import run_guarded
from ripieno.orchestrator.spec.field_errors import validate_fields
from ripieno.orchestrator.spec.top_level import Spec
from ripieno.orchestrator.spec.validation_errors import Violation
from ripieno.orchestrator.spec.yaml_loading import Source
from ripieno.orchestrator.workers.json_function_calls import decode_result, encode_value


def check_in_child(fork_server: ForkServer, source: Source, spec: Spec) -> Sequence[Violation]:
    """Run `check_user_code` in a child of the fork server, or in this process if none can be started.

    Args:
        source: The data that `spec` was validated from.
    """
    parent_end, child_end = socket.socketpair()
    with Connection(parent_end.detach()) as connection:
        try:
            with child_end:
                request = encode_value(source.data).encode()
                streams = child_end.fileno(), 2, 2  # stdout may be reserved for JSON
                child = fork_server.fork(f"{__name__}:serve", "", name="dry-run", path=sys.path, streams=streams)
        except (ForkServerUnavailable, TypeError):
            return check_user_code(spec)
        with child:
            try:
                connection.send_bytes(request)
                # The engine needs torch too, and imports it here while the child works.
                from ripieno.trainers.tasks.source_hashes import remember_source_files

                violations, files = decode_result(_check, connection.recv_bytes())
            except (EOFError, OSError):
                return [Violation((("task",),), f"task: the dry run of {spec.task} {_describe_exit(child)}.")]
    for task, found in files.items():
        remember_source_files(task, found)
    return list(violations)


def serve(_: str) -> None:
    """Receive a spec's data on stdin, and reply with its violations and the source files of its tasks."""
    connection = Connection(os.dup(0))
    with Path(os.devnull).open() as devnull:
        os.dup2(devnull.fileno(), 0)  # user code may read stdin
    connection.send_bytes(encode_value(_check(json.loads(connection.recv_bytes()))).encode())


def _check(data: Any) -> tuple[Sequence[Violation], Mapping[str, tuple[Path, list[Path]]]]:
    from ripieno.trainers.tasks.source_hashes import list_source_files

    spec, _ = validate_fields(Source(data))
    violations = [*run_guarded(("task",), check_user_code, spec)]
    tasks = {spec.task, *(stage.task for stage in spec.then if stage.task)}
    return violations, {task: list_source_files(task) for task in tasks}


def _describe_exit(child: Child) -> str:
    try:
        child.wait()
    except ChildEnded as ended:
        return f"{ended}. Check for a crash in native code or a lack of memory"
    return "exited without a result"
