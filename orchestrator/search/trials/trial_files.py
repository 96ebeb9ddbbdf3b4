"""The files that trials write: each has folders of its own, and may not overwrite another's files elsewhere."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from stat import S_ISREG
from typing import Any

from ripieno._shared.run_logging.script_startup.ripieno_audit_hook import add_file_listener
from ripieno._shared.run_logging.script_startup.ripieno_script_writes import WriteGuard
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.runtime.user_code.private_working_copy import WorkingCopy

FILES = "files"
"""The subfolder of a trial's folder with what a command has written to its working directory."""

_WORD = re.compile(r"""[^\s=<>'";&|]+""")
_APPENDED = re.compile(r">>\s*\S+")

_guard: WriteGuard | None = None


def locate_work(files: RunFolder, trial: int) -> Path:
    return files.work / f"trial-{trial}"


def describe_guard(files: RunFolder, trial: int, folder: str, ignored: Sequence[str]) -> dict[str, Any]:
    """Return the arguments of a trial's `WriteGuard`. `ignored` may be relative to the project's `folder`."""
    claims = files.work / "claims"
    claims.mkdir(parents=True, exist_ok=True)
    return {
        "claims": str(claims.resolve()),
        "trial": trial,
        "work": str(locate_work(files, trial).resolve()),
        "folder": os.path.realpath(folder),
        "ignored": [str(Path(folder, path).resolve()) for path in (str(files.path), *ignored)],
    }


def guard_writes(arguments: Mapping[str, Any] | None) -> WriteGuard | None:
    """Guard what this process writes for a function's trial, until its next trial."""
    global _guard
    if arguments is not None and _guard is None:
        _guard = WriteGuard(**arguments)
        add_file_listener(_guard.audit)
        _guard.wrap_torch_save()
    elif arguments is not None and _guard is not None:
        _guard.trial = str(arguments["trial"])
    return _guard


def take_refusal(guard: WriteGuard, *, is_command: bool) -> str:
    """Return why the search must end, if a trial has tried to overwrite another's file, or else ""."""
    if not (conflict := guard.take_conflict()):
        return ""
    folder = "$RIPIENO_TRIAL_DIR or {checkpoint_dir}" if is_command else "ripieno.get_trial().folder"
    return (
        f"{conflict}, so one would overwrite the other's file. Write it to {folder}, or before the search. If the "
        "trials may share it, list it in search.shared_files"
    )


@contextmanager
def watch_native_writes(arguments: Sequence[str], guard: WriteGuard, copy: WorkingCopy) -> Iterator[None]:
    """Claim the changed files that a command names or that its copy links to. No hook sees native code write them."""
    words = {word for argument in arguments for word in _WORD.findall(_APPENDED.sub("", argument))}
    paths = {os.path.realpath(copy.folder / word) for word in words} | {*copy.list_linked_files()}
    before = {path: _read_status(path) for path in paths if not path.endswith((".py", ".sh"))}
    try:
        yield
    finally:
        for path, old in before.items():
            new = _read_status(path)
            is_appended = old and new and old.st_ino == new.st_ino and old.st_size < new.st_size
            if new and not is_appended and (old is None or old.st_mtime_ns != new.st_mtime_ns):
                with suppress(PermissionError):  # `take_refusal` reports it
                    guard.claim(path)


def _read_status(path: str) -> os.stat_result | None:
    with suppress(OSError, ValueError):
        status = Path(path).stat()
        return status if S_ISREG(status.st_mode) else None
    return None
