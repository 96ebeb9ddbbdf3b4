"""A worker that runs trivial work without torch; see `tests.support.remote_pool`."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.engine.core.messages import Cause, Failure, Ref, Work
from ripieno.orchestrator.engine.worker_pools.executor_interface import Execute, WorkFailed
from ripieno.orchestrator.runtime.workers.worker_main_loop import WorkerSettings, work_for_engine


def serve(argument: str) -> None:
    """Entry point of these workers."""
    work_for_engine(
        WorkerSettings.from_json(argument), lambda session: make_trivial_executor(session.folder, session.interrupted)
    )


def report_start(prefix: str) -> None:
    """An entry that creates the file `<prefix>-<pid>` and then waits to be ended."""
    Path(f"{prefix}-{os.getpid()}").touch()
    time.sleep(600)


def make_trivial_executor(folder: SharedFolder, interrupted: Callable[[], bool] = lambda: False) -> Execute:
    """Return an executor of trivial operations.

    "noop" and "make" output a word and `size` bytes. "join" concatenates its inputs. "pid" reports the process ID.
    "exit" and "crash" end the process. "wait" creates `file` with the suffix .begun, then waits for `file` or an
    interrupt. "draft" does the same after allocating `size` bytes.
    """

    def execute(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
        params = dict(work.params)
        if "raise" in params:
            raise WorkFailed(Failure(Cause(str(params["raise"])), "as asked"))
        out = Ref(f"{work.id}.out")
        if work.kind == "make":
            folder.write(out, [bytes(i % 251 for i in range(int(str(params["size"]))))])
        elif work.kind == "join":
            try:
                folder.write(out, [folder.read(ref) for ref in work.inputs.values()])
            except KeyError as error:
                raise WorkFailed(Failure(Cause.BAD_REPLY, f"no value {error}")) from None
        elif work.kind in ("wait", "draft"):
            draft = folder.draft(int(str(params["size"]))) if work.kind == "draft" else None
            file = Path(str(params["file"]))
            file.with_suffix(".begun").touch()
            wait_until(lambda: file.exists() or interrupted(), within_s=60)
            if not file.exists():
                raise WorkFailed(Failure(Cause.CANCELLED, "stopped"))
            if draft is not None:
                folder.publish(out, draft)
            else:
                folder.write(out, [b"waited"])
        elif work.kind == "exit":
            os._exit(int(str(params["status"])))
        elif work.kind == "crash":
            os.abort()
        elif work.kind == "pid":
            return {}, {"pid": os.getpid()}
        elif work.kind == "noop":
            folder.write(out, [b"noop"])
        return {"out": out}, {"twice": 2.0 * work.id}

    return execute


def wait_until(condition: Callable[[], bool], within_s: float = 100.0) -> None:
    """Poll until the condition holds. Raises AssertionError on timeout."""
    last_s, pause_s = time.monotonic() + within_s, 0.001
    while not condition():
        assert time.monotonic() < last_s, f"not within {within_s:g} s"
        time.sleep(pause_s)
        pause_s = min(1.5 * pause_s, 0.1)
