"""The record of a command's code, which it executes in its owner's folder, where it may change between starts."""

from __future__ import annotations

import time

from ripieno._shared.code_importer import CodeCopy, read_manifest
from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.core.messages import FIND_PORT, Actions, EventBatch
from ripieno.orchestrator.engine.storage.code_copies import (
    CodeDamaged,
    copy_folders,
    find_latest_version,
    list_changed_files,
)
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.runtime.user_code.kept_code import report_changes, store_version

MAX_TIME_FRACTION = 0.02
ALLOWANCE_S = 1.0
"""The comparisons take at most this time plus `MAX_TIME_FRACTION` of the run's, so very short trials share one."""


class CommandCodeWatch:
    """An observer that records a new version if a source file has changed when a command or a trial starts."""

    def __init__(self, files: RunFolder, folder: str) -> None:
        self._files = files
        self._folder = folder
        self._began_s = time.monotonic()
        self._spent_s = 0.0

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        now_s = time.monotonic()
        is_starting = any(item.work.kind != FIND_PORT for item in actions.submit)
        if not is_starting or self._spent_s > ALLOWANCE_S + MAX_TIME_FRACTION * (now_s - self._began_s):
            return
        try:
            self._record_changes()
        except (OSError, CodeDamaged) as error:
            Warn.DELAYED.emit("code_not_recorded", error=str(error))
        self._spent_s += time.monotonic() - now_s

    def _record_changes(self) -> None:
        """Files that were only added make no version, since the command itself may have written them."""
        if (previous := find_latest_version(self._files.code)) is None:
            return
        folders = read_manifest(previous)
        copy = copy_folders(folder.path for folder in folders)
        if copy.archives.keys() == {folder.sha256 for folder in folders}:
            return
        if list_changed_files(CodeCopy.read(previous), copy):
            report_changes(previous, store_version(copy, self._files), self._folder)
