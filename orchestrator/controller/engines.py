"""The engines of runs, a process each, which outlive the controller that started them."""

from __future__ import annotations

import json
import os
import signal
import socket
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple, Protocol

import psutil

from cluster.entry import import_path
from cluster.zygote import ChildEnded, NoZygote, Zygote
from orchestrator.client.access import ENGINE_VARIABLE, FILE
from orchestrator.controller.parts import labels_of
from orchestrator.controller.queue import Entry
from orchestrator.errors import JournalDamaged, JournalHeld
from orchestrator.journal.lock import JournalLock, holder_of
from orchestrator.outcome.outcome_file import load_outcome
from orchestrator.replay.status import engine_of
from orchestrator.spec.stored import upgrade
from orchestrator.storage.durable import write_durably
from orchestrator.storage.folder import RunFolder
from orchestrator.storage.private import private_files
from orchestrator.tracking.queued import in_environment
from orchestrator.workers.hashing import hash_seed
from orchestrator.workers.head_start import MODULES as WORKERS
from orchestrator.workers.head_start import environment_of
from orchestrator.workers.needs import NODES

STARTED_S = 0.02  # by which two looks at the time a process was born may differ

ENTRY = "orchestrator.cli.forked:command"

MODULES = (
    *WORKERS,
    "orchestrator.cli.foreground",
    "orchestrator.gate.rehearsal",
    "orchestrator.running.carry",
    "orchestrator.tracking.model",
    "mlflow.store.tracking.sqlalchemy_store",
    "matplotlib.figure",
)
"""What an engine, its workers and the writer of its record import."""


class Process(NamedTuple):
    """pid, and when it was born, since the epoch: the kernel gives numbers out again."""

    pid: int
    born_s: float


class End(NamedTuple):
    """How an engine ended: "done", "failed", "interrupted", or "" if it died without a word; and what it did not say
    itself."""

    outcome: str
    reason: str


class Engines(Protocol):
    """Starts engines and sees how they do."""

    def away(self) -> str:
        """Why none can be started now, whichever it is; "": they can."""

    def start(self, entry: Entry) -> Process:
        """Begins the run, or goes on with it; one that is at it already stays. Raises OSError."""

    def alive(self, entry: Entry) -> bool: ...
    def stop(self, entry: Entry) -> None:
        """Asks it to end where the run can be gone on with; returns at once."""

    def end(self, entry: Entry) -> End:
        """Of an engine that is not alive."""


@contextmanager
def warm_zygote() -> Iterator[Zygote]:
    """With all imports of engines and of workers, so that a run starts in a moment.

    Cost: some ten seconds of a core, for which the first engine waits.
    """
    zygote = Zygote.new(MODULES, environment_of(threads=1, hashed_by=hash_seed()))
    with ExitStack() as stack:
        with suppress(NoZygote):  # then the first run is told
            stack.enter_context(zygote.held())
        yield zygote


class Processes:
    """Engines on this machine, in sessions of their own. folder: the controller's: for their specs and what they print,
    and there they find its access file. zygote: forks them, as `warm_zygote` does. parts: of the cluster, all of them.
    ray: the variables by which they reach it, where this process's own do not say. Raises OSError: nobody does now.
    """

    def __init__(
        self,
        folder: Path,
        zygote: Zygote,
        parts: Collection[str] = (),
        ray: Callable[[], Mapping[str, str]] = dict,
    ) -> None:
        self._folder, self._zygote, self._parts, self._ray = folder, zygote, parts, ray

    def away(self) -> str:
        try:
            self._ray()
        except OSError as error:
            return str(error)
        return ""

    def start(self, entry: Entry) -> Process:
        if (found := _found(entry)) is not None:
            return _noted(found)
        words, environment = self._command(entry)
        with private_files(), Path(os.devnull).open() as nothing, log_of(self._folder, entry.run).open("ab") as output:
            try:
                with self._zygote.fork(
                    ENTRY,
                    json.dumps(words),
                    path=environment["PYTHONPATH"].split(os.pathsep),
                    environment=environment,
                    folder=entry.cwd,
                    streams=(nothing.fileno(), output.fileno(), output.fileno()),
                    outlives=True,
                ) as child:
                    return _noted(psutil.Process(child.pid))
            except (NoZygote, ChildEnded, psutil.NoSuchProcess) as error:
                raise OSError(f"no process could be started for it: {error}") from error

    def _command(self, entry: Entry) -> tuple[Sequence[str], Mapping[str, str]]:
        """Of an engine that is about to start, and what its environment has besides."""
        spec = self._spec_of(entry)
        with private_files():
            write_durably(spec, [json.dumps(upgrade(entry.spec)).encode()])
        return ["run", str(spec), "--name", entry.run, "--resume"], {
            "PYTHONPATH": f"{import_path()['PYTHONPATH']}{os.pathsep}{entry.folder}",
            ENGINE_VARIABLE: str(self._folder / FILE),
            NODES: json.dumps(labels_of(entry.part, self._parts)),
            **self._ray(),
            **in_environment(entry.user, entry.waited_s, entry.evictions, entry.part),
        }

    def alive(self, entry: Entry) -> bool:
        return _found(entry) is not None or _is_elsewhere(entry)

    def stop(self, entry: Entry) -> None:
        if (found := _found(entry)) is not None:
            with suppress(psutil.NoSuchProcess):
                found.send_signal(signal.SIGTERM)

    def end(self, entry: Entry) -> End:
        try:
            outcome = load_outcome(_files(entry).path)
            if outcome is not None and (outcome.outcome == "done" or self._is_the_last_ones(entry)):
                return End(outcome.outcome, "")
            said = log_of(self._folder, entry.run).read_text(encoding="utf-8", errors="replace")
        except JournalDamaged as damaged:
            return End("failed", str(damaged))
        except OSError as error:  # somebody took its files away, or their disk: all other runs go on
            return End("", str(error))
        return End("", next((line for line in reversed(said.splitlines()) if line.strip()), "it said nothing"))

    def _is_the_last_ones(self, entry: Entry) -> bool:
        """Whether the outcome was written since an engine was started last; else an earlier one left it."""
        return _files(entry).outcome.stat().st_mtime > self._spec_of(entry).stat().st_mtime

    def _spec_of(self, entry: Entry) -> Path:
        """Written for each engine."""
        return self._folder / f"{entry.run}.json"


def log_of(folder: Path, run: str) -> Path:
    """What its engines printed, one after another."""
    return folder / f"{run}.log"


def _files(entry: Entry) -> RunFolder:
    return RunFolder(Path(entry.spec["state"]) / entry.run)


def _noted(process: psutil.Process) -> Process:
    return Process(process.pid, process.create_time())


def _found(entry: Entry) -> psutil.Process | None:
    """The engine that was noted, or one that is at the run though its controller died before it could note that."""
    with suppress(psutil.NoSuchProcess):
        noted = psutil.Process(entry.pid)
        if abs(noted.create_time() - entry.born_s) < STARTED_S and noted.status() != psutil.STATUS_ZOMBIE:
            return noted
    with suppress(psutil.NoSuchProcess):
        if (holder := engine_of(_files(entry))) is not None:
            return psutil.Process(holder.pid)
    return None


def _is_elsewhere(entry: Entry) -> bool:
    """Whether an engine on another host is at it, which a controller there has started."""
    journal = _files(entry).journal
    holder = holder_of(journal)
    if not holder.pid or holder.host == socket.gethostname():
        return False
    try:
        JournalLock(journal).release()
    except (JournalHeld, OSError) as error:
        return isinstance(error, JournalHeld)
    return False
