"""A worker's access to the run's checkpoints: directly if it shares their folder, and otherwise through the engine."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from ripieno.cluster.log_streaming.file_transfer import END, Channel, request_transfer
from ripieno.orchestrator.engine.storage.checkpoint_folders import (
    CheckpointFolders,
    copy_files,
    list_checkpoint_files,
    require_complete,
)

MAX_STORED = 2  # checkpoints of a trial, above which it waits for pending deletions before it writes another


class CheckpointClient:
    """Saves and loads the checkpoints of a worker's trials. Thread-safe. Any method may raise OSError.

    Args:
        address: The value of `OUTPUT_ENV`; "" in the engine's own process.
        share: False behaves as on a host without the engine's files.
    """

    def __init__(self, values: Path, address: str = "", *, share: bool = True) -> None:
        self._folders = CheckpointFolders(values)
        self._address = address
        self._share = share

    def save(self, source: Path, trial: int, work_id: int, *, link: bool = False, sync: bool = True) -> str:
        """Store a folder, and return its reference.

        Args:
            link: Its files will not be modified.
            sync: Wait for the disk. A transfer always does.
        """
        if self._is_shared:
            ref = self._folders.store(trial, work_id, partial(copy_files, source, link=link), sync=sync)
            if self._address and self._folders.count(trial) > MAX_STORED:
                with suppress(OSError), request_transfer(self._address, "wait") as channel:
                    channel.receive_answer()
            return ref
        with request_transfer(self._address, "save", trial, work_id) as channel:
            channel.send_files(source, list_checkpoint_files(source))
            return channel.receive_answer()

    def load(self, ref: str, target: Path) -> None:
        """Copy a checkpoint into an empty folder. Raises FileNotFoundError if the run lacks some of it."""
        if self._is_shared:
            copy_files(self._folders.locate(ref), target)
        else:
            with request_transfer(self._address, "load", ref) as channel:
                channel.receive_files(target)
        require_complete(target, ref)

    @cached_property
    def _is_shared(self) -> bool:
        """Whether this user can write to the engine's folder. This host may have another folder of that name."""
        if not (self._address and self._share):
            return not self._address
        with request_transfer(self._address, "mark") as channel:
            marker = self._folders.path / channel.receive_answer()
        return os.access(marker, os.W_OK) and marker.stat().st_uid == os.geteuid()


class CheckpointServer:
    """The engine's side. Thread-safe. A transfer holds one frame in memory."""

    def __init__(self, values: Path, await_deletions: Callable[[], None] = lambda: None) -> None:
        self._await_deletions = await_deletions
        self._folders = CheckpointFolders(values)
        self._marker = self._folders.path / f".engine-{secrets.token_hex(8)}"

    def answer(self, request: Any, channel: Channel) -> None:
        """Answer one request of a `CheckpointClient`. Raises OSError."""
        match request:
            case ["mark"]:
                self._folders.path.mkdir(parents=True, exist_ok=True)
                self._marker.touch()
                channel.send(END, self._marker.name.encode())
            case ["wait"]:
                self._await_deletions()
                channel.send(END)
            case ["save", int(trial), int(work_id)]:
                self._await_deletions()
                channel.send(END, self._folders.store(trial, work_id, channel.receive_files).encode())
            case ["load", str(ref)]:
                folder = self._folders.locate(ref)
                channel.send_files(folder, list_checkpoint_files(folder))
