"""The choice of the code that a run executes: a copy that is made when the run starts, or is resumed by hand."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path

from ripieno._shared.code_importer import CodeCopy, follow_import_path, get_active_copy, get_active_files, read_manifest
from ripieno._shared.warning_kinds import Warn
from ripieno.cluster.runtime_environment import ENGINE_VARIABLE
from ripieno.cluster.scratch_folders import make_scratch_folder
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.storage.code_copies import (
    SCRATCH_COPY,
    add_version,
    copy_folders,
    find_latest_version,
    find_owner,
    list_changed_files,
    list_withheld_files,
    read_copy,
    write_scratch_copy,
)
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.run_lookup import list_state_entries
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.runtime.user_code.import_path import (
    add_import_paths,
    list_code_folders,
    list_user_folders,
    prefer_own_folders,
)
from ripieno.orchestrator.runtime.user_code.stale_modules import hide_stale_modules

MAX_FILES_SHOWN = 5

_start: ContextVar[ExitStack | None] = ContextVar("start", default=None)
_present: ContextVar[Path | None] = ContextVar("present", default=None)
"""The copy that `freeze_code` has made of the project, if nobody had submitted one."""


@contextmanager
def freeze_code() -> Iterator[None]:
    """Copy the project now, for the checks and the runs of the block. A submitted run already has its copy."""
    with ExitStack() as stack:
        if get_active_copy() is None:
            has_other_projects = stack.enter_context(prefer_own_folders())
            stack.enter_context(_use_scratch_copy(_copy_project(), list_user_folders() if has_other_projects else ()))
            if ENGINE_VARIABLE not in os.environ:  # a controller's engine starts in the files that were uploaded
                stack.callback(_present.reset, _present.set(get_active_copy()))
        stack.callback(_start.reset, _start.set(stack))
        yield


def is_code_frozen() -> bool:
    return _start.get() is not None


def adopt_run_code(files: RunFolder, started: Started) -> None:
    """Use a stored run's code until the end of the enclosing `freeze_code`."""
    stack = _start.get()
    assert stack is not None
    stack.enter_context(use_run_code(files, started))


def adopt_earlier_code(files: RunFolder, started: Started) -> None:
    """Use the code of a run that a repeated start continues, unless this start was submitted with its own."""
    if (present := _present.get()) is None or (previous := find_latest_version(files.code)) is None:
        return
    if not _has_moved(started) and (changed := list_changed_files(read_copy(previous), CodeCopy.read(present))):
        so = f"the run keeps its own code. For the present files, use `ripieno resume {files.run}`"
        Warn.UNUSED.emit("edits_not_used", files=name_files(changed, started.folder), so=so)
    adopt_run_code(files, started)


def keep_new_code(files: RunFolder, others: Sequence[str] = ()) -> AbstractContextManager[None]:
    """Store the code of a new run in its folder, with that of the folders `others`, and use that copy."""
    version = store_version(_copy_project(others), files)
    if script := getattr(sys.modules.get("__main__"), "__file__", None):
        files.script.write_bytes(os.fsencode(Path(script).resolve()))
    return use_copy(version)


def keep_resumed_code(files: RunFolder, started: Started, others: Sequence[str] = ()) -> AbstractContextManager[None]:
    """Choose the code of a resumed run, and store it if it is a new version.

    A repeated start, as after Slurm's requeue, keeps the run's code. A controller's start has the submitted copy. Only
    an explicit resume has neither, and takes the project's present files.

    A folder that has been deleted is taken from the previous version. Raises CodeDamaged.
    """
    previous = find_latest_version(files.code)
    folders = [started.folder, *started.paths, *others]
    has_moved = _has_moved(started)
    is_repeated = previous is not None and _present.get() is not None
    if is_repeated and has_moved:
        return use_run_code(files, started)
    folders = [_move_here(folder, started) for folder in folders] if has_moved else folders
    copy = CodeCopy() if is_repeated else _complete_active_copy(folders)
    if previous is not None and not has_moved:
        earlier = read_copy(previous)
        deleted = tuple(folder for folder in earlier.folders if not os.path.lexists(folder.path))
        copy = earlier if is_repeated else copy.extend(earlier._replace(folders=deleted))
        if withheld := describe_withheld_files(earlier._replace(folders=deleted), started):
            raise BadInput(f"{withheld}.")
    version = store_version(copy, files)
    if previous is not None and version != previous and not has_moved:
        _report_changes(previous, version, started.folder, [name for name, _ in started.sources])
    return use_copy(version)


@contextmanager
def use_run_code(files: RunFolder, started: Started) -> Iterator[None]:
    """Import from the latest code of a stored run. Runs up to release 0.4.0 have none. Raises CodeDamaged."""
    version = find_latest_version(files.code.absolute())
    if version is None:
        yield
        return
    copy = read_copy(version)
    paths = [*started.paths, started.folder]
    with ExitStack() as stack:
        if _has_moved(started):
            paths = [_move_here(path, started) for path in paths]
            folders = tuple(folder._replace(path=_move_here(folder.path, started)) for folder in copy.folders)
            stack.enter_context(_use_scratch_copy(copy._replace(folders=folders), paths))
        else:
            stack.enter_context(use_copy(version, paths))
        add_import_paths(*paths)
        yield


@contextmanager
def use_copy(copy: Path, paths: Sequence[str] = ()) -> Iterator[None]:
    """Import from a copy, in this process and those that it starts. For `paths`, see `hide_stale_modules`."""
    outer = get_active_copy()
    sys.path.insert(len(sys.path) if outer is None else sys.path.index(str(outer)), str(copy))
    try:
        follow_import_path()
        files = get_active_files()
        assert files is not None
        with hide_stale_modules(files, paths):
            yield
    finally:
        if outer != copy or sys.path.count(str(copy)) > 1:  # `add_import_paths` merges equal entries
            with suppress(ValueError):
                sys.path.remove(str(copy))
        follow_import_path()


def store_version(copy: CodeCopy, files: RunFolder) -> Path:
    """Add a version to a run's code, and share its files with the other runs of the state folder."""
    active = get_active_copy()
    is_stored = active is not None and active.is_relative_to(files.state)
    runs = (RunFolder(folder).code for folder in list_state_entries(files.state))
    return add_version(copy, files.code.absolute(), [*([active.parent] if active and is_stored else []), *runs])


def _report_changes(previous: Path, version: Path, folder: str, task_files: Sequence[str] = ()) -> None:
    """Say which files differ in a run's new version. For the `task_files`, the restore of the run says so."""
    changed = list_changed_files(CodeCopy.read(previous), CodeCopy.read(version))
    reported = tuple(f"/{name}" for name in task_files)
    if others := [file for file in changed if not file.endswith(reported)]:
        Warn.AS_WRITTEN.emit("code_changed", files=name_files(others, folder), version=int(version.stem))


def describe_withheld_files(copy: CodeCopy, started: Started) -> str:
    """Name the files of a run's task that its restored copy lacks, with the fix, or return ""."""
    if not (withheld := list_withheld_files(copy, (name for name, _ in started.sources))):
        return ""
    return (
        f"the task imports {name_files(withheld, started.folder)}, which the backup lacks because Git ignores it or "
        "it has a secret. Resume or load the run in a folder that has the whole project"
    )


def name_files(files: Sequence[str], folder: str) -> str:
    """Name the first few files, relative to a folder."""
    names = ", ".join(file.removeprefix(f"{folder}/") for file in files[:MAX_FILES_SHOWN])
    return names + (f" and {len(files) - MAX_FILES_SHOWN:,} more" if len(files) > MAX_FILES_SHOWN else "")


def get_code_commit() -> str:
    """Return the commit that the working directory had when the active copy was made, or ""."""
    copy = get_active_copy()
    owner = None if copy is None else find_owner(read_manifest(copy), Path.cwd())
    return "" if owner is None else owner.commit


@contextmanager
def _use_scratch_copy(copy: CodeCopy, paths: Sequence[str] = ()) -> Iterator[None]:
    with make_scratch_folder() as folder, use_copy(write_scratch_copy(copy, folder), paths):
        del copy  # the importer has read its own
        yield


def _copy_project(others: Sequence[str] = ()) -> CodeCopy:
    return _complete_active_copy([str(Path.cwd()), *list_user_folders(), *others])


def _complete_active_copy(folders: Iterable[str]) -> CodeCopy:
    """Return the active copy, if there is one, with the present files of those folders that it lacks."""
    active = get_active_copy()
    known = CodeCopy() if active is None else read_copy(active, verify=active.name != SCRATCH_COPY)
    follow_import_path()
    files = get_active_files()
    copied = {folder.path for folder in known.folders}

    def is_copied(folder: str) -> bool:
        is_inside = find_owner(known.folders, folder) is not None
        return folder in copied or (is_inside and files is not None and files.has_folder(folder))

    return known.extend(
        copy_folders([folder for folder in list_code_folders(folders) if not is_copied(folder)], copied)
    )


def _has_moved(started: Started) -> bool:
    """Return whether the run's working directory is gone, and the present one seems to hold its project."""
    if os.path.lexists(started.folder):
        return False
    inside = [path for path in (started.folder, *started.paths) if Path(path).is_relative_to(started.folder)]
    folders = [Path(_move_here(path, started)) for path in inside]
    if not started.sources:
        return any(any(folder.glob("*.py")) for folder in folders)
    return any((folder / name).exists() for folder in folders for name, _ in started.sources)


def _move_here(path: str, started: Started) -> str:
    is_inside = Path(path).is_relative_to(started.folder)
    return str(Path.cwd() / Path(path).relative_to(started.folder)) if is_inside else path
