"""Submissions of a run: the first, and later ones that bring new code.

The submitter's commit and secrets are kept in a private file rather than in the queue, which all users can list.
"""

from __future__ import annotations

import filecmp
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from threading import Lock
from typing import Any, NamedTuple

import msgspec

from ripieno._shared.code_importer import CodeCopy
from ripieno.orchestrator.controller.node_pools import get_resource_kind
from ripieno.orchestrator.controller.resource_request import RunResources
from ripieno.orchestrator.controller.run_queue import Entry, NameTaken, Queue, is_same_spec
from ripieno.orchestrator.controller.uploaded_code_store import PACKAGES
from ripieno.orchestrator.engine.storage.code_copies import add_version, copy_folders, find_latest_version
from ripieno.orchestrator.engine.storage.git_status import COMMIT_ENV
from ripieno.orchestrator.engine.storage.private_working_directory import UNPACKED, PrivateDirectory
from ripieno.orchestrator.engine.storage.run_folder import SUBMISSIONS, RunFolder
from ripieno.orchestrator.engine.storage.safe_file_writes import private_files, write_durably
from ripieno.orchestrator.engine.storage.withheld_values import (
    HIDING_PREFIX,
    Keys,
    find_secrets,
    hide_values,
    insert_values,
    make_hiding_variables,
)
from ripieno.orchestrator.records.stored_run_reader import Resubmission, save_resubmission
from ripieno.orchestrator.records.stored_specs import copy_format, parse_stored
from ripieno.orchestrator.runs.client.errors import Refused
from ripieno.orchestrator.runs.client.run_status import Status
from ripieno.orchestrator.runs.preflight.resume_overrides import drop_changeable
from ripieno.orchestrator.runtime.environment.secrets import SECRETS_FILE_ENV
from ripieno.orchestrator.runtime.user_code.import_path import list_code_folders, list_script_folders, list_user_folders

MAX_FILES_SHOWN = 3
FROM_SPEC = ("account", "priority", "preemptible", "retries", *RunResources._fields)
"""Fields of an entry that follow from its spec."""

_name_locks = [Lock() for _ in range(64)]


class Submission(msgspec.Struct, frozen=True):
    """A submission's data besides the spec and the code.

    Attributes:
        commit: As `get_git_commit` returns it.
        secrets: The variables that an engine gets, and hides in its output.
        withheld: The spec's own secrets, with all `env_vars` of a Ray job; see `withheld_values`.
    """

    commit: str = ""
    secrets: Mapping[str, str] = {}
    withheld: tuple[tuple[Keys, str], ...] = ()


def get_submission_path(folder: Path, run: str) -> Path:
    """Return the file of a run's `Submission` in the controller's folder. It exists only if that is not empty."""
    return folder / SUBMISSIONS / f"{run}.json"


def reveal_secrets(folder: Path, entry: Entry, new: Entry | None = None) -> Entry:
    """Return an entry of the queue with the secrets of its spec. If they are lost, a `new` submission may have them."""
    values: dict[Keys, str] = {}
    with suppress(OSError):  # its next start reports that
        values = dict(_read_submission(folder, entry.run).withheld)
    if not values and new is not None and is_same_spec(entry.spec, hide_values(new.spec)):
        values = find_secrets(new.spec)
    return msgspec.structs.replace(entry, spec=insert_values(entry.spec, values))


def withhold_secrets(folder: Path, run: str, spec: Mapping[str, Any], submission: Submission | None = None) -> Any:
    """Store the secrets of a spec with the run's submission, or with a new one, and return the spec for the queue."""
    submission = submission or _read_submission(folder, run)
    secrets = {name: value for name, value in submission.secrets.items() if not name.startswith(HIDING_PREFIX)}
    secrets |= make_hiding_variables(spec)
    _write_submission(folder, run, Submission(submission.commit, secrets, (*find_secrets(spec).items(),)))
    return hide_values(spec)


class CodeFolders(NamedTuple):
    """The working directory of a run's processes, and the folder of its spec."""

    cwd: str
    spec_folder: str


def get_private_directory(folder: Path, run: str) -> PrivateDirectory:
    """Return a run's working directory in the controller's folder. Only runs with uploaded code use one."""
    return PrivateDirectory(folder / "work" / run)


def locate_code(folder: Path, entry: Entry) -> CodeFolders:
    """Return where a run executes: in its private copy of an upload, or else in the folders of its entry."""
    if not _has_private_directory(folder, entry):
        return CodeFolders(entry.cwd, entry.folder)
    cwd = get_private_directory(folder, entry.run).path
    return CodeFolders(str(cwd), str(cwd / Path(entry.folder).relative_to(entry.cwd)))


def prepare_code(folder: Path, entry: Entry) -> CodeFolders:
    """Like `locate_code`, and bring the private copy up to date. Raises OSError."""
    if _has_private_directory(folder, entry):
        with private_files():
            get_private_directory(folder, entry.run).prepare(Path(entry.cwd))
    return locate_code(folder, entry)


def release_code(folder: Path, run: str) -> None:
    """Let an idle run share its unchanged files with its upload. Without hard links, it keeps its copy."""
    with private_files(), suppress(OSError):
        get_private_directory(folder, run).release()


def get_submitted_code(folder: Path, run: str) -> Path:
    """Return the folder with the source files of a run that was submitted without an upload; see `code_copies`."""
    return folder / "code" / run


def read_project(*folders: str) -> CodeCopy:
    """Read the source files that an engine with these folders could import."""
    return copy_folders(list_code_folders([*folders, *list_user_folders(with_cwd=False)]))


def copy_submitted_code(folder: Path, entry: Entry, read: Callable[..., CodeCopy] = read_project) -> None:
    """Copy the present source files for a run's next starts. An upload cannot change, so it needs no such copy.

    Raises:
        Refused: The copy cannot be written.
    """
    code = get_submitted_code(folder, entry.run)
    if _is_uploaded(folder, entry):
        shutil.rmtree(code, ignore_errors=True)
        return
    try:
        add_version(
            read(entry.cwd, entry.folder, *list_script_folders(entry.spec, entry.cwd)), code, code.parent.glob("*")
        )
    except OSError as error:
        raise Refused(f"the code of run {entry.run} cannot be copied to {code}: {error}") from None


def lock_name(run: str) -> AbstractContextManager[object]:
    """Return the lock that excludes other submissions of this name."""
    return _name_locks[hash(run) % len(_name_locks)]


@contextmanager
def lock_names(runs: Iterable[str]) -> Iterator[None]:
    """Hold the locks of several names. They are taken in one order, so that two callers cannot deadlock."""
    with ExitStack() as stack:
        for lock in sorted({*map(lock_name, runs)}, key=id):
            stack.enter_context(lock)
        yield


def submit(
    queue: Queue,
    known: Entry | None,
    entry: Entry,
    submission: Submission,
    read: Callable[..., CodeCopy] = read_project,
) -> None:
    """Queue a new run, or resume the known one with the code and environment of `entry`. Hold `lock_name`.

    Args:
        read: Stands for `read_project`, so that the runs of one submission can share its result.

    Raises:
        NameTaken: The name belongs to a run that started with another spec.
        Refused: The code or environment differs, and the run is active or done.
    """
    changes = {} if known is None else plan_changes(queue, known, entry)
    if known is not None and entry.needs_confinement and not known.needs_confinement:  # before it has the new code
        queue.change(entry.run, needs_confinement=True)
    spec = entry.spec if known is None else changes.get("spec", reveal_secrets(queue.folder, known, entry).spec)
    stored = withhold_secrets(queue.folder, entry.run, spec, submission)
    files = RunFolder(queue.state / entry.run)
    if known is None or (changes and not files.journal.exists()):
        get_private_directory(queue.folder, entry.run).remove()
    elif changes:
        # Now, since the earlier upload is needed for this and may be removed once the entry has changed.
        folders = prepare_code(queue.folder, msgspec.structs.replace(known, **changes))
        release_code(queue.folder, entry.run)
        code = Resubmission(folders.cwd, folders.spec_folder, entry.spec.get("environment", {}))
        save_resubmission(files, code)
    if known is None or known.is_idle:
        copy_submitted_code(queue.folder, entry if known is None else msgspec.structs.replace(known, **changes), read)
    if known is not None and (changes or stored != known.spec):
        queue.change(entry.run, **changes | {"spec": stored})
    queue.add(msgspec.structs.replace(entry, spec=stored))


def plan_changes(queue: Queue, known: Entry, new: Entry) -> dict[str, Any]:
    """Return the fields that a resubmission changes. Raises as `submit`."""
    known, is_idle = reveal_secrets(queue.folder, known, new), known.is_idle
    code: dict[str, Any] = {"spec": new.spec, "cwd": new.cwd, "folder": new.folder}
    if is_idle and not RunFolder(queue.state / known.run).journal.exists():  # e.g. it failed preflight
        code |= {"after": new.after, "is_blocked": new.is_blocked}
        unchanged = is_same_spec(known.spec, new.spec)
        return code | ({"spec": known.spec} if unchanged else {name: getattr(new, name) for name in FROM_SPEC})
    if Path(new.cwd) == Path(f"{known.cwd}{UNPACKED}"):  # release 0.2.0 ran it in this upload, which has its outputs
        new = msgspec.structs.replace(new, cwd=known.cwd, folder=new.folder.replace(new.cwd, known.cwd, 1))
        code |= {"folder": new.folder}
    spec = {key: value for key, value in known.spec.items() if key != "environment"}
    spec |= {key: value for key, value in new.spec.items() if key == "environment"}
    if is_idle and not is_same_spec(spec, new.spec) and _is_resumable_as(spec, new.spec):
        require_same_unit(known, new.resources)
        spec = copy_format(known.spec, new.spec)
        code |= new.resources._asdict()
    if not is_same_spec(spec, new.spec) or not (is_idle or is_same_spec(known.spec, new.spec)):
        raise NameTaken(new.run)
    if is_idle:
        cwd = known.cwd if known.folder == new.folder else new.cwd  # relative paths to data stay valid
        return {} if (known.folder, known.spec) == (new.folder, spec) else code | {"spec": spec, "cwd": cwd}
    if _is_uploaded(queue.folder, new) and (files := _list_changed_files(Path(known.cwd), Path(new.cwd))):
        suffix = f" and {len(files) - MAX_FILES_SHOWN} more" if len(files) > MAX_FILES_SHOWN else ""
        stop = "" if known.status is Status.DONE else f", or stop it first with `ripieno pause {known.run}`"
        raise Refused(
            f"run {known.run} is {known.status} with different code: {', '.join(files[:MAX_FILES_SHOWN])}{suffix} "
            f"changed. Choose another name{stop}."
        )
    return {}


def _is_resumable_as(known: Mapping[str, Any], new: Mapping[str, Any]) -> bool:
    """Return whether two specs differ only in their resources, and in keys that only affect memory."""
    spec = parse_stored(new)
    return is_same_spec(drop_changeable(spec, known), drop_changeable(spec, new))


def require_same_unit(entry: Entry, demand: RunResources) -> None:
    """Raise Refused if a run that has been charged for CPUs asks for GPUs, or the reverse."""
    used = get_resource_kind(entry.kind)
    wanted = get_resource_kind(demand.kind)
    if entry.served_s and used != wanted:
        raise Refused(f"run {entry.run} is counted in {used} hours; to use {wanted}s, submit a new run")


def _list_changed_files(old: Path, new: Path) -> Sequence[str]:
    """List the files that differ, and the Python files that only one side has. Other new files may be outputs."""
    if old == new:
        return ()
    before, after = ({file.relative_to(top) for file in top.rglob("*") if file.is_file()} for top in (old, new))
    changed = {name for name in before & after if not filecmp.cmp(old / name, new / name, shallow=False)}
    changed |= {name for name in before ^ after if name.suffix == ".py"}
    return sorted(str(name) for name in changed if "__pycache__" not in name.parts)


def _is_uploaded(folder: Path, entry: Entry) -> bool:
    return Path(entry.cwd).is_relative_to(folder / PACKAGES)


def _has_private_directory(folder: Path, entry: Entry) -> bool:
    return _is_uploaded(folder, entry) and Path(entry.cwd).suffix == UNPACKED


def make_submission_environment(folder: Path, entry: Entry) -> Mapping[str, str]:
    """Return the variables that give an engine its secrets and, for uploaded code, the submitter's commit."""
    commit = {COMMIT_ENV: _read_submission(folder, entry.run).commit} if _is_uploaded(folder, entry) else {}
    return {**commit, **make_secrets_environment(folder, entry.run)}


def make_secrets_environment(folder: Path, run: str) -> Mapping[str, str]:
    """Return the variable from which a `ripieno` process loads a run's secrets, if it has any."""
    return {SECRETS_FILE_ENV: str(get_submission_path(folder, run))} if _read_submission(folder, run).secrets else {}


def copy_submission(folder: Path, source: str, target: str) -> None:
    """Give a run that the controller itself queues the `environment` and the code of another. Raises OSError."""
    code = get_submitted_code(folder, source)
    if (version := find_latest_version(code)) is not None:
        add_version(CodeCopy.read(version), get_submitted_code(folder, target), [code])
    submission = _read_submission(folder, source)
    withheld = tuple((keys, value) for keys, value in submission.withheld if keys[0] == "environment")
    _write_submission(folder, target, msgspec.structs.replace(submission, withheld=withheld))


def _write_submission(folder: Path, run: str, submission: Submission) -> None:
    file = get_submission_path(folder, run)
    if submission == Submission():
        file.unlink(missing_ok=True)
    elif not file.exists() or file.read_bytes() != msgspec.json.encode(submission):  # a running engine may read it
        with private_files():
            file.parent.mkdir(mode=0o700, exist_ok=True)
            write_durably(file, [msgspec.json.encode(submission)])


def _read_submission(folder: Path, run: str) -> Submission:
    file = get_submission_path(folder, run)
    try:
        return msgspec.json.decode(file.read_bytes(), type=Submission)
    except FileNotFoundError:
        return Submission()
    except msgspec.DecodeError:
        raise OSError(f"{file} is damaged; submit the run again") from None
