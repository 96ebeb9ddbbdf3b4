"""A record of the files that a trial's script overwrites, from which the search learns that trials share one."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import wraps
from typing import Any

MAX_PATHS = 200  # for each process
SYSTEM_FOLDERS = ("/dev/", "/proc/", "/sys/")
TEMPORARY_ENDINGS = (".lock", ".tmp", ".pyc")
WANDB_LINKS = ("/wandb/debug.log", "/wandb/debug-internal.log", "/wandb/latest-run")  # to the files of its latest run


class WriteRecorder:
    """Appends a line `[TRIAL, PATH]` to a file for each path that the trial replaces.

    Args:
        file: The record, which all trials share.
        own: The trial's own folders, which are left out. So are caches and hidden files.
    """

    def __init__(self, file: str, trial: int, own: Sequence[str]) -> None:
        self._file = file
        self._trial = trial
        self._ignored = (*SYSTEM_FOLDERS, *(folder + os.sep for folder in own))
        self._working_directory = os.getcwd() + os.sep  # noqa: PTH109  # imports less
        self._recorded: set[str] = set()

    def record(self, target: Any) -> None:
        """Record a path. Ignore anything else, such as a file descriptor."""
        if len(self._recorded) >= MAX_PATHS:
            return
        with suppress(TypeError, ValueError, OSError):
            path = os.path.abspath(os.fsdecode(target))  # noqa: PTH100
            if path not in self._recorded and self._is_output(path):
                self._recorded.add(path)
                with open(self._file, "a") as file:  # noqa: PTH123
                    file.write(json.dumps([self._trial, path]) + "\n")

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Record what Python truncates or renames; a listener for `add_file_listener`."""
        if event == "open" and arguments[2] & os.O_TRUNC:
            self.record(arguments[0])
        elif event == "os.rename":
            self.record(arguments[1])

    def wrap_torch_save(self) -> None:
        """Record the files of `torch.save`, which Python does not open."""
        torch: Any = sys.modules["torch"]
        if (original := getattr(torch, "save", None)) is None:
            return

        @wraps(original)
        def save(obj: Any, f: Any, *arguments: Any, **keywords: Any) -> Any:
            self.record(f)
            return original(obj, f, *arguments, **keywords)

        torch.save = save

    def _is_output(self, path: str) -> bool:
        if path.startswith(self._ignored) or path.endswith((*TEMPORARY_ENDINGS, *WANDB_LINKS)):
            return False
        parts = path.replace(self._working_directory, "", 1).split(os.sep)  # noqa: PTH206
        return not any(part.startswith((".", "__pycache__", "torchinductor_")) for part in parts)
