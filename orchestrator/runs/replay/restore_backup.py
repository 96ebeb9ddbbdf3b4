"""Recovery of a run from its backup in storage, after the local disk was lost."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from shutil import rmtree
from tempfile import TemporaryDirectory, mkdtemp

import structlog

from ripieno._shared.warning_kinds import Warn
from ripieno.cluster.runtime_environment import is_confined
from ripieno.orchestrator.engine.journal.backup import JournalBackup, read_backup_record
from ripieno.orchestrator.engine.journal.lock import JournalLock
from ripieno.orchestrator.engine.storage.code_copies import CodeDamaged, find_latest_version, read_copy
from ripieno.orchestrator.engine.storage.file_store import Storage, retry_storage
from ripieno.orchestrator.engine.storage.folder_mirror import FolderMirror
from ripieno.orchestrator.engine.storage.run_folder import AUTOSAVE_PART, LEASES, PARTS, RunFolder
from ripieno.orchestrator.engine.storage.safe_file_writes import private_files, sync_folder, write_durably
from ripieno.orchestrator.engine.storage.storage_lease import StorageLease
from ripieno.orchestrator.engine.storage.uris import is_object_store, join_uri, redact_credentials
from ripieno.orchestrator.engine.storage.withheld_values import is_same_storage, load_withheld, save_spec, supply_values
from ripieno.orchestrator.errors import BadInput, CopyConflict, JournalDamaged, RunExists
from ripieno.orchestrator.records.stored_run_reader import RecordedRun, Resubmission, read_run, save_resubmission
from ripieno.orchestrator.runtime.user_code.kept_code import describe_withheld_files
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.multi_stage_specs import list_stage_names, preview_stage

RUN_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,199}")

SUPERSEDED = ".superseded-"
_log = structlog.get_logger()


class NameInvalid(BadInput):
    """A string is not a valid run name."""

    def __init__(self, run: str) -> None:
        super().__init__(run)
        self.run = run

    def __str__(self) -> str:
        return (
            f"{self.run!r} is not a run name: use letters, digits, '.', '_' and '-', and start with a letter or digit"
        )


@private_files()
def fetch_run(storage: str, run: str, state: Path, *, whole: bool = True) -> tuple[str, ...]:
    """Recreate a run folder from its newest backup, so that it can be resumed or replayed.

    Work done after the backup is lost and will be recomputed. The folder appears atomically.

    Args:
        storage: The `storage` URI of the run's spec.
        whole: Also restore the missing stages of a chain, and a command's checkpoints, which its nodes download.

    Returns:
        One sentence for each backup file that could not be recovered.

    Raises:
        RunExists: The state folder already has the run.
        JournalDamaged: The storage has no backup of it.
        StorageInvalid: `storage` is not a valid URI.
        NameInvalid: `run` is not a valid name.
    """
    if not RUN_NAME.fullmatch(run):
        raise NameInvalid(run)
    folder = state.resolve() / run
    if _is_present(RunFolder(folder)):
        raise RunExists(run, str(folder))
    folder.parent.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(prefix=".restoring-", dir=folder if is_confined() else folder.parent) as temporary:
        files = RunFolder(Path(temporary) / run)
        journal, source = _open_journal_backup(storage, files), Storage(join_uri(storage, run))
        skipped = {"journal", LEASES, AUTOSAVE_PART, *(() if is_object_store(storage) else PARTS)}
        names = source.list_sizes()  # before the journal, which must not be older than the outcome
        if lost := journal.restore():
            skipped.add(files.outcome.name)
        spec = read_run(files.path).spec
        if spec.runs_command and not whole:
            skipped.add(files.checkpoints.name)
        FolderMirror(files.path, source).download(name for name in names if name.partition("/")[0] not in skipped)
        supply_values(files, {}, {"storage": storage})
        spec = (restored := read_run(files.path)).spec
        if version := find_latest_version(files.code):
            with suppress(CodeDamaged):  # reported where the code is needed
                if withheld := describe_withheld_files(read_copy(version), restored.started):
                    Warn.REFUSED.emit("code_withheld", run=run, reason=withheld)
        save_spec(files, spec.model_dump(mode="json"))
        write_durably(files.backup, [b"{}"])
        for stage in _list_stages(spec, run) if whole else ():
            if not (state / stage).exists() and has_backup(storage, stage):
                lost += fetch_run(storage, stage, state)
        _move_run(files, folder)
    return lost


def _is_present(files: RunFolder) -> bool:
    """Return whether a run's folder is taken. A confined run's is made for it, and may have part of a restore."""
    return (files.journal if is_confined() else files.path).exists()


def _move_run(files: RunFolder, target: Path) -> None:
    """Move a run's folder. A confined run, which can neither make nor remove its own, moves the content."""
    if not is_confined():
        files.path.rename(target)
        sync_folder(target.parent)
        return
    target.mkdir(exist_ok=True)
    parts = [part for part in files.path.iterdir() if not part.name.startswith(SUPERSEDED)]
    is_leaving = target.is_relative_to(files.path)
    for part in sorted(parts, key=files.journal.__eq__, reverse=is_leaving):  # only a whole run has a journal
        rmtree(target / part.name, ignore_errors=True)
        part.rename(target / part.name)
    sync_folder(target)


def has_backup(storage: str, run: str) -> bool:
    """Return whether the storage has a run of this name. Raises StorageUnavailable."""
    return retry_storage(storage, lambda: _open_journal_backup(storage, RunFolder(Path(run))).exists())


@private_files()
def restore_if_newer(spec: Spec, run: str, spec_folder: Path) -> None:
    """Restore a run or chain from the spec's storage, unless the state folder has all that the backup has.

    If the run's working directory is not on this machine, the current one and `spec_folder` take its place.

    Raises:
        JournalHeld: Another job is executing the run.
        StorageUnavailable: The storage failed.
    """
    assert spec.storage is not None
    state = Path(spec.state).resolve()
    for name in (run, *_list_stages(spec, run)):
        retry_storage(spec.storage, partial(_restore_folder, spec.storage, RunFolder(state / name)))
    files = RunFolder(state / run)
    supply_secrets(spec, run)
    if (stored := _read_if_started(files)) is None or not _is_in_storage(stored, spec.storage):
        return
    if stored.spec.storage != spec.storage or not Path(stored.started.folder).is_dir():
        moved = Resubmission(str(Path.cwd()), str(spec_folder), spec.environment.model_dump(mode="json"), spec.storage)
        save_resubmission(files, moved)


def supply_secrets(spec: Spec, run: str) -> None:
    """Give a stored run or chain the secrets of this spec that it lacks."""
    for number, name in enumerate((run, *_list_stages(spec, run)), start=-1):
        part = RunFolder(Path(spec.state).resolve() / name)
        if load_withheld(part) and (stored := _read_if_started(part)):
            given = spec if name == run else preview_stage(spec, number)
            supply_values(part, stored.started.spec, given.model_dump(mode="json"))


def _restore_folder(storage: str, files: RunFolder) -> None:
    backup = _open_journal_backup(storage, files)
    if _is_present(files):
        if (stored := _read_if_started(files)) is None or not _is_in_storage(stored, storage):
            return  # not a copy of that run; starting or resuming it reports this
        with suppress(CopyConflict):
            backup.require_current()
            return
    elif not backup.exists():
        return
    with ExitStack() as held:
        held.callback(StorageLease(Storage(join_uri(storage, files.run, LEASES)), files.run).release)
        if _is_present(files):
            held.callback(JournalLock(files.journal).release)
            moved = Path(mkdtemp(prefix=SUPERSEDED, dir=files.path if is_confined() else files.state), files.run)
            _move_run(files, moved)
            Warn.RECOVERED.emit("run_superseded", run=files.run, folder=str(moved))
        for sentence in fetch_run(storage, files.run, files.state, whole=False):
            Warn.RECOVERED.emit("backup_damaged", run=files.run, reason=sentence)
    _log.info("run_restored", run=files.run, storage=redact_credentials(storage))


def _is_in_storage(run: RecordedRun, storage: str) -> bool:
    return is_same_storage(run.spec.storage or "", storage)


def _read_if_started(files: RunFolder) -> RecordedRun | None:
    with suppress(JournalDamaged):
        return read_run(files.path)
    return None


def _list_stages(spec: Spec, run: str) -> Sequence[str]:
    return list_stage_names(spec, run) if spec.then else ()


def _open_journal_backup(storage: str, files: RunFolder) -> JournalBackup:
    return JournalBackup(
        Storage(join_uri(storage, files.run, "journal")),
        files.journal,
        files.snapshots,
        read_backup_record(files).fence,
    )
