"""The outputs that a command writes on a node without the engine's folders, and their way to the engine."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile, mkdtemp
from threading import Lock

from ripieno._shared.code_importer import get_active_files
from ripieno.cluster.log_streaming import OUTPUT_ENV
from ripieno.cluster.log_streaming.file_transfer import END, Channel, request_transfer
from ripieno.orchestrator.engine.storage.output_delivery import move_output
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.runtime.user_code.private_working_copy import iter_entries

OUTPUTS = "outputs"
"""The first item of the request. The second is a place: one of the following, perhaps with a subfolder."""
PROJECT, CHECKPOINTS, TRIALS = "project", "checkpoints", "trials"

TICK_S = 0.02
"""A file system's clock has advanced after this time."""


class OutputSender:
    """Sends the engine the files that are written after its creation.

    Args:
        places: The engine's place for each folder of this node.
    """

    def __init__(self, places: Mapping[str, str]) -> None:
        self._places = places
        self._lock = Lock()
        time.sleep(TICK_S if places else 0.0)
        self._since_ns = _read_file_clock()

    def send(self) -> str:
        """Send what has changed since the last call. Return "", or what went wrong and where the files are."""
        if not self._places:
            return ""
        with self._lock:
            since_ns, self._since_ns = self._since_ns, _read_file_clock()
            problems = [_send(Path(folder), place, since_ns) for folder, place in self._places.items()]
        return ". ".join(filter(None, problems))


def _read_file_clock() -> int:
    with TemporaryFile() as file:
        return os.fstat(file.fileno()).st_ctime_ns


def _send(folder: Path, place: str, since_ns: int) -> str:
    """Send a folder's new files. If that fails, save them from the folder's deletion, and return the problem."""
    names = sorted(_iter_written(folder, since_ns, is_project=place == PROJECT))
    try:
        if names:
            with request_transfer(os.environ[OUTPUT_ENV], OUTPUTS, place) as channel:
                channel.send_files(folder, names)
                channel.receive_answer()
    except OSError as error:
        kept = Path(mkdtemp(prefix="ripieno-outputs-"))
        for name in names:
            (kept / name).parent.mkdir(parents=True, exist_ok=True)
            try:
                (kept / name).hardlink_to(folder / name)
            except OSError:  # another file system, so not a temporary folder
                kept = folder
                break
        host = socket.gethostname()
        return f"the outputs could not be copied to the engine's host ({error}). They are in {kept} on {host}"
    return ""


def _iter_written(folder: Path, since_ns: int, *, is_project: bool) -> Iterator[str]:
    """Yield the files that have changed since. A project's hidden folders and source files are no outputs."""
    kept = get_active_files()
    for parent, subfolders, names in os.walk(folder):
        is_top = is_project and parent == str(folder)
        subfolders[:] = [name for name in subfolders if name != "__pycache__" and not (is_top and name.startswith("."))]
        for file in (Path(parent, name) for name in names):
            with suppress(OSError):
                is_new = file.lstat().st_ctime_ns >= since_ns and file.is_file()
                if is_new and (kept is None or str(file) not in kept.members):
                    yield str(file.relative_to(folder))


class OutputReceiver:
    """The engine's side. A project's file that is replaced is kept, since the node may not have had it."""

    def __init__(self, files: RunFolder, project: str, checkpoints: str) -> None:
        self._files = files
        self._folders = {PROJECT: Path(project), CHECKPOINTS: Path(checkpoints), TRIALS: files.trials}

    def receive(self, place: str, channel: Channel) -> None:
        """Store one upload. Thread-safe. Raises OSError."""
        kind, _, subfolder = place.partition("/")
        if kind not in self._folders or ".." in Path(subfolder).parts or subfolder.startswith("/"):
            raise PermissionError(f"{place!r:.80} is no folder for the run's outputs")
        self._files.work.mkdir(mode=0o700, exist_ok=True)
        with TemporaryDirectory(dir=self._files.work) as incoming:
            channel.receive_files(Path(incoming))
            for entry in [*iter_entries(incoming)]:
                name = Path(entry).relative_to(incoming)
                backup = self._files.replaced / name if kind == PROJECT else None
                move_output(Path(entry), self._folders[kind] / subfolder / name, backup)
        channel.send(END)
