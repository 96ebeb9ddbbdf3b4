"""The background upload of a run's folder to its `storage`.

The order of an upload keeps the backup resumable at every moment: tensors, models and results; the journal that refers
to them; the outcome; and only then the deletion of older tensors.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable, Iterator, Sequence, Set
from contextlib import contextmanager, suppress
from itertools import chain
from shutil import copy2, rmtree
from threading import Condition, Thread

import msgspec
import structlog

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.journal.backup import BackupRecord, JournalBackup, read_backup_record
from ripieno.orchestrator.engine.journal.file_journal import FileJournal
from ripieno.orchestrator.engine.outcomes.outcome_log import list_parts
from ripieno.orchestrator.engine.storage.checkpoint_folders import CheckpointFolders
from ripieno.orchestrator.engine.storage.file_store import OUTAGE_S, RETRY_S, STOPPED_S, Storage, retry_storage
from ripieno.orchestrator.engine.storage.folder_mirror import FolderMirror, list_files
from ripieno.orchestrator.engine.storage.run_folder import LEASES, PARTS, RunFolder
from ripieno.orchestrator.engine.storage.safe_file_writes import write_durably
from ripieno.orchestrator.engine.storage.storage_lease import StorageLease, get_fence
from ripieno.orchestrator.engine.storage.uris import is_object_store, join_uri, redact_credentials
from ripieno.orchestrator.engine.storage.withheld_values import require_values
from ripieno.orchestrator.engine.tensor_store.saved_checkpoints import locate_values
from ripieno.orchestrator.errors import BackupIncomplete
from ripieno.orchestrator.runs.lifecycle.backup_filter import BackupFilter
from ripieno.orchestrator.runtime.result_files import run_id_file
from ripieno.orchestrator.spec import Spec

PINNED = ".uploading"
"""Folder of hard links that keep the files of one upload, while the engine replaces and deletes the originals."""

_log = structlog.get_logger()


class Backup:
    """An engine's handle of its backup. This base class serves runs without `storage`.

    Attributes:
        is_ending: The engine may delete its last tensors. The storage keeps its own until it has the outcome.
        list_checkpoints: Returns the trials' checkpoints that the end of the journal needs. If None, all may be needed.
    """

    is_ending = False
    list_checkpoints: Callable[[], Set[str]] | None = None

    def request(self) -> None:
        """Ask for an upload of all that the run has written, without waiting. Raises as `check`."""

    def check(self) -> None:
        """Raise RunHeldInStorage or CopyConflict if another job has taken over the run."""

    def notify(self, callback: Callable[[], None]) -> None:
        """Set the function that is called, on another thread, when the lease is lost."""

    def list_held_checkpoints(self) -> Set[str]:
        """Return the trials' checkpoints that a resume from the backup needs, now or after a requested upload."""
        return frozenset()


@contextmanager
def back_up_run(
    spec: Spec, files: RunFolder, journal: FileJournal, *, is_stage: bool = False, stopped: Callable[[], bool] = bool
) -> Iterator[Backup]:
    """Hold the run's lease in its storage, and upload on request. Exiting waits for a last upload.

    Raises:
        SecretsMissing: The run was restored or moved without them.
        RunHeldInStorage: Another engine has the run.
        CopyConflict: The storage has journal records that this folder lacks.
        StorageUnavailable: The storage failed at the start.
        BackupIncomplete: The storage failed at the end.
    """
    require_values(files, spec.model_dump(mode="json"), files.run.rpartition(".")[0] if is_stage else files.run)
    if not (uri := spec.storage):
        yield Backup()
        return
    record, location = read_backup_record(files), f"{socket.gethostname()}:{files.path}"
    ended = record.lease if record.location == location else ""  # its holder had the journal lock that we now have
    wait_s = OUTAGE_S if is_stage else 0.0
    lease = retry_storage(
        uri, lambda: StorageLease(Storage(join_uri(uri, files.run, LEASES)), files.run, ended), wait_s, stopped
    )
    try:
        journal.close_segment()
        uploader = retry_storage(uri, lambda: _Uploader(uri, spec, files, journal, lease), wait_s, stopped)
        write_durably(files.backup, [msgspec.json.encode(BackupRecord(lease.name, location, complete=False))])
        try:
            yield uploader
        except BaseException:
            with suppress(Exception):  # the first error is the one to report
                uploader.request()
                uploader.wait(lambda: STOPPED_S)
            raise
        else:
            journal.close_segment()
            uploader.has_ended = True
            uploader.request()
            uploader.wait(lambda: STOPPED_S if stopped() else OUTAGE_S)
            write_durably(files.backup, [msgspec.json.encode(BackupRecord(lease.name, location))])
        finally:
            uploader.close()
    finally:
        lease.release()


def _list_direct_parts(spec: Spec) -> Sequence[str]:
    """Return the parts that need no upload: those in a shared folder, or those that a command's nodes upload."""
    return PARTS if spec.runs_command or not is_object_store(str(spec.storage)) else ()


class _Uploader(Backup):
    """A thread that uploads the newest state of the run's folder. Nothing accumulates during an outage."""

    def __init__(self, uri: str, spec: Spec, files: RunFolder, writer: FileJournal, lease: StorageLease) -> None:
        self._writer = writer
        self._uri, self._files, self._lease, self._pinned = uri, files, lease, RunFolder(files.path / PINNED)
        storage, journal = (Storage(join_uri(uri, files.run, *part), lease.check) for part in ((), ("journal",)))
        JournalBackup(journal, files.journal, files.snapshots, read_backup_record(files).fence).require_current()
        self._journal = JournalBackup(journal, self._pinned.journal, self._pinned.snapshots, get_fence(lease.name))
        self._storage, self._mirror = storage, FolderMirror(self._pinned.path, storage)
        self._direct, self._filter = _list_direct_parts(spec), BackupFilter(spec, files)
        self._segments: Sequence[str] = ()  # of the journal, at the last request
        self._adopt_stored_parts(storage)
        self._checkpoints = CheckpointFolders(locate_values(uri, files))
        self._held = dict.fromkeys(("requested", "uploading", "stored"), self._list_needed())
        self._changed, self._requested, self._uploaded, self._closed = Condition(), 0, 0, False
        self._error: Exception | None = None
        self._problem, self.has_ended = "", False
        Thread(target=self._upload_on_request, name="backup", daemon=True).start()

    def request(self) -> None:
        self.check()
        if not self._writer.position:
            return
        self._writer.close_segment()
        with self._changed:
            self._requested += 1
            self._segments = sorted(f"journal/{file.name}" for file in self._files.journal.glob("*.gz"))
            self._held["requested"] = self._list_needed()
            self._changed.notify_all()

    def list_held_checkpoints(self) -> Set[str]:
        with self._changed:
            pending = {*self._held["requested"], *self._held["uploading"]} if self._uploaded < self._requested else ()
            return {*pending, *(self._held["stored"] if self._direct else ())}

    def wait(self, get_patience_s: Callable[[], float]) -> None:
        """Wait for the requested uploads, for as long as they make progress."""
        began_s = time.monotonic()
        with self._changed:
            while self._uploaded < self._requested:
                self.check()
                if time.monotonic() - max(began_s, self._storage.progress_s) > get_patience_s():
                    reason = self._problem or "the storage does not respond"
                    raise BackupIncomplete(str(self._files.path), redact_credentials(self._uri), reason)
                self._changed.wait(0.2)

    def close(self) -> None:
        with self._changed:
            self._closed = True
            self._changed.notify_all()

    def check(self) -> None:
        if error := self._error or self._lease.lost:
            raise error

    def notify(self, callback: Callable[[], None]) -> None:
        self._lease.on_lost = callback

    def _list_needed(self) -> Set[str]:
        return self.list_checkpoints() if self.list_checkpoints else self._checkpoints.list_work_ids().keys()

    def _adopt_stored_parts(self, storage: Storage) -> None:
        """Download the tensors and checkpoints that only the storage has, and note which need no upload."""
        sizes = {} if self._direct else storage.list_sizes()
        stored = [name for name in sizes if name.partition("/")[0] in PARTS]
        local = FolderMirror(self._files.path, storage)
        local.download(name for name in stored if not (self._files.path / name).exists())
        for name in stored:
            version = local.read_version(name)
            is_same = version[0] == sizes[name] and not name.startswith("checkpoints/")  # the others' names are hashes
            self._mirror.copied[name] = version if is_same else (-1, -1)

    def _upload_on_request(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._closed or self._uploaded < self._requested)
                if self._closed:
                    return
                requested = self._requested
                segments = self._segments
                self._held["uploading"] = self._held["requested"]
            try:
                self._upload(segments)
            except OSError as error:
                if not self._problem:
                    so = "the run keeps its files on this machine, and retries the upload"
                    Warn.DELAYED.emit("copy_failed", storage=redact_credentials(self._uri), error=str(error), so=so)
                self._problem = str(error)
                time.sleep(RETRY_S)
                continue
            except Exception as error:  # raised in the engine's thread
                self._error = error
                return
            if self._problem:
                _log.info("backup_caught_up", storage=redact_credentials(self._uri))
            with self._changed:
                self._uploaded, self._problem = requested, ""
                self._held["stored"] = self._held["uploading"]
                self._changed.notify_all()

    def _upload(self, segments: Sequence[str]) -> None:
        last = (run_id_file.FILE, self._files.outcome.name)  # they must not be ahead of the journal
        has_ended = self.has_ended
        with self._pin_files(segments) as names:
            self._filter.upload(self._storage)
            self._mirror.upload(name for name in names if name not in last)
            self._journal.copy()
            self._mirror.upload(name for name in names if name in last and has_ended)
            if has_ended or not self.is_ending:
                self._mirror.remove(self._mirror.copied.keys() - names)

    def _list_files(self) -> Iterator[str]:
        """Yield the run's files. Of the trials' checkpoints, only those of this upload count, with any `.tmp` files."""
        root = self._files.path
        prefix = f"{self._files.values.name}/{self._checkpoints.path.name}/"
        yield from (name for name in list_files(root) if not (name.startswith(prefix) or self._filter.is_private(name)))
        for ref in self._held["uploading"]:
            for parent, _, names in os.walk(self._files.values / ref):
                yield from (os.path.relpath(f"{parent}/{name}", root) for name in names)

    @contextmanager
    def _pin_files(self, segments: Sequence[str]) -> Iterator[Sequence[str]]:
        """Link the journal, and then the files that it may refer to. Yield the names of the latter."""
        root, pinned = self._files.path, self._pinned.path
        rmtree(pinned, ignore_errors=True)
        local = (self._files.backup, self._files.resubmission, self._files.spilled, self._files.work)
        own = (PINNED, "journal", *(path.name for path in local), *self._direct)
        closed = {part.path for part in list_parts(self._files.outcomes)[:-1]}
        names = []
        try:
            for name in chain(segments, (name for name in self._list_files() if name.partition("/")[0] not in own)):
                (pinned / name).parent.mkdir(parents=True, exist_ok=True)
                try:
                    if (root / name).parent == self._files.outcomes and root / name not in closed:  # it may still grow
                        copy2(root / name, pinned / name)
                    else:
                        os.link(root / name, pinned / name)
                except FileNotFoundError:
                    continue
                except OSError:  # no hard links here: the upload fails and starts over if the file is deleted
                    (pinned / name).symlink_to(root / name)
                names.append(name)
            yield [name for name in names if not name.startswith(("journal/", "snapshots/"))]
        finally:
            rmtree(pinned, ignore_errors=True)
