"""Journal retention: after each snapshot, back the journal up to storage and truncate it if the spec allows."""

from __future__ import annotations

from concurrent.futures import Future, ThreadPoolExecutor
from types import TracebackType
from typing import Self

import structlog

from ripieno.orchestrator.journal.backup import JournalBackup
from ripieno.orchestrator.journal.file_journal import FileJournal
from ripieno.orchestrator.journal.snapshots import Snapshots
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.storage.file_store import Storage
from ripieno.orchestrator.storage.run_folder import RunFolder
from ripieno.orchestrator.storage.uris import join_uri, redact_credentials

_log = structlog.get_logger()


class JournalRetention:
    """Backs up the journal on a background thread. A failed backup is retried after the next snapshot.

    Exiting the context makes a final backup and waits for it.

    Raises:
        CopyConflict: The storage holds a different journal under this run's name. Raised by the next call.
    """

    def __init__(self, spec: Spec, files: RunFolder, journal: FileJournal, snapshots: Snapshots) -> None:
        self._spec, self._journal, self._snapshots = spec, journal, snapshots
        self._copy: JournalBackup | None = None
        if spec.storage:
            storage = Storage(join_uri(spec.storage, files.run, "journal"))
            self._copy = JournalBackup(storage, files.journal, files.snapshots)
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="keeper")
        self._copying: Future[None] | None = None

    def snapshot_taken(self) -> None:
        if self._spec.keep_journal == "since_snapshot":
            self._journal.forget(self._snapshots.find_oldest_needed())
        if self._copy is not None and (self._copying is None or self._copying.done()):
            if self._copying is not None:
                self._copying.result()
            self._journal.close_segment()
            self._copying = self._thread.submit(self._copy_now, self._copy)

    def _copy_now(self, copy: JournalBackup) -> None:
        try:
            copy.copy()
        except OSError as error:
            _log.warning(
                "copy_failed",
                storage=redact_credentials(str(self._spec.storage)),
                error=str(error),
                so="the journal backup will be retried",
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._copy is not None:
            self._journal.close_segment()
            self._copying = self._thread.submit(self._copy_now, self._copy)
        self._thread.shutdown(wait=True)
        if self._copying is not None and error is None:
            self._copying.result()
