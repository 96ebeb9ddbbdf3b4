"""The files that a trial writes outside its own folders, where another trial could overwrite them."""

# ruff: noqa: PTH100, PTH105, PTH108, PTH109, PTH113, PTH114, PTH115, PTH118, PTH120, PTH123, PTH206, PTH211

from __future__ import annotations

import filecmp
import json
import os
import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import wraps
from hashlib import sha256
from typing import Any

MAX_PATHS = 200  # for each process
SYSTEM_FOLDERS = ("/dev/", "/proc/", "/sys/", "/tmp/ray/")
TEMPORARY_ENDINGS = (".lock", ".tmp", ".pyc")
WANDB_LINKS = ("/wandb/debug.log", "/wandb/debug-internal.log", "/wandb/latest-run")  # to the files of its latest run


class _WriteListener:
    """Is told of each path that a trial is about to replace.

    Args:
        folder: The project's folder, which may be within a hidden one.
        ignored: Files and folders that are left out. So are caches and hidden files.
    """

    def __init__(self, folder: str, ignored: Sequence[str]) -> None:
        self._folder = folder + os.sep
        self._wraps_torch = False
        self._ignored = (*SYSTEM_FOLDERS, *(path.rstrip(os.sep) + os.sep for path in ignored))

    def record(self, target: Any) -> None:
        """Take a path. Ignore anything else, such as a file descriptor."""
        raise NotImplementedError

    def wrap_torch_save(self) -> None:
        """Record the files of `torch.save`, which Python does not open. Do nothing before its import, or again."""
        torch: Any = sys.modules.get("torch")
        if self._wraps_torch or torch is None or (original := vars(torch).get("save")) is None:
            return
        self._wraps_torch = True

        @wraps(original)
        def save(obj: Any, f: Any, *arguments: Any, **keywords: Any) -> Any:
            self.record(f)
            return original(obj, f, *arguments, **keywords)

        torch.save = save

    def _is_output(self, path: str) -> bool:
        if (path + os.sep).startswith(self._ignored) or path.endswith((*TEMPORARY_ENDINGS, *WANDB_LINKS)):
            return False
        parts = path.replace(self._folder, "", 1).split(os.sep)
        return not any(part.startswith((".", "__pycache__", "torchinductor_")) for part in parts)


class WriteRecorder(_WriteListener):
    """Appends each path, as a line of JSON, to the file `record`."""

    def __init__(self, record: str) -> None:
        super().__init__(os.getcwd(), ())
        self._record = record
        self._recorded: set[str] = set()

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Record what Python writes or renames, and SQLite's files; a listener for `add_file_listener`."""
        if event == "sqlite3.connect" or (event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)):
            self.record(arguments[0])
        elif event == "os.rename":
            self.record(arguments[1])

    def record(self, target: Any) -> None:
        path = _to_path(target)
        if path and len(self._recorded) < MAX_PATHS and path not in self._recorded and self._is_output(path):
            self._recorded.add(path)
            with suppress(OSError), open(self._record, "a") as file:
                file.write(json.dumps(path) + "\n")


class WriteGuard(_WriteListener):
    """Keeps a trial from overwriting a file of another, by raising PermissionError.

    A large file of the project is a link in the trial's working directory. It becomes a file before it is written.

    Args:
        claims: A folder of all trials, with a link from each written path's hash to the number of its trial.
        work: The folder with the trial's working directory.
    """

    def __init__(self, claims: str, trial: int, work: str, folder: str, ignored: Sequence[str]) -> None:
        super().__init__(folder, [claims, work, *ignored])
        self._claims = claims
        self.trial = str(trial)
        self._work = work + os.sep

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Check what Python opens or renames; a listener for `add_file_listener`. Trials may append to one file."""
        self.wrap_torch_save()  # the import of torch opens further files after it has defined that function
        if event == "open" and arguments[2] & os.O_TRUNC:
            self.record(arguments[0])
        elif event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR):
            self._replace_link(_to_path(arguments[0]), is_kept=True)
        elif event == "os.rename":
            folder, name = os.path.split(_to_path(arguments[1]))
            path = os.path.join(os.path.realpath(folder), name)
            if self._is_output(path) and not _are_equal(arguments[0], path):  # two trials may fill one cache
                self.claim(path)

    def record(self, target: Any) -> None:
        if path := _to_path(target):
            self._replace_link(path, is_kept=False)
            self.claim(os.path.realpath(path))

    def claim(self, path: str) -> None:
        """Make a real path this trial's. Raises PermissionError if it holds another trial's file."""
        if not self._is_output(path) or not os.access(self._claims, os.W_OK):
            return
        claim = f"{self._claims}/{sha256(os.fsencode(path)).hexdigest()}"
        with suppress(FileExistsError):
            os.symlink(self.trial, claim)
        if (owner := os.readlink(claim)) != self.trial and os.path.isfile(path):
            conflict = f"trials {owner} and {self.trial} both write {path}"
            with open(f"{self._claims}/conflict", "w", errors="backslashreplace") as file:
                file.write(conflict)
            raise PermissionError(conflict)

    def take_conflict(self) -> str:
        """Return and forget what `claim` has refused to any trial, or return ""."""
        with suppress(OSError), open(f"{self._claims}/conflict") as file:
            os.unlink(file.name)
            return file.read()
        return ""

    def _replace_link(self, path: str, *, is_kept: bool) -> None:
        if not (os.path.islink(path) and os.path.isfile(path) and self._is_output(os.path.realpath(path))):
            return
        if (os.path.realpath(os.path.dirname(path)) + os.sep).startswith(self._work):
            draft = f"{path}.{os.getpid()}.tmp"
            if is_kept:
                shutil.copy2(path, draft)
            else:
                open(draft, "x").close()
            os.replace(draft, path)


def _to_path(target: Any) -> str:
    try:
        return os.path.abspath(os.fsdecode(target))
    except (TypeError, ValueError, OSError):
        return ""


def _are_equal(first: Any, second: Any) -> bool:
    with suppress(OSError, TypeError, ValueError):
        return filecmp.cmp(first, second, shallow=False)
    return False
