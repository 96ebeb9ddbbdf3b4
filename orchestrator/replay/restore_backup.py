"""Recovery of a run from its backup in storage, after the local disk was lost."""

from __future__ import annotations

import re
from pathlib import Path
from tempfile import TemporaryDirectory

from ripieno.orchestrator.errors import BadInput, RunExists
from ripieno.orchestrator.journal.backup import JournalBackup
from ripieno.orchestrator.replay.stored_run_reader import read_run
from ripieno.orchestrator.storage.file_store import Storage
from ripieno.orchestrator.storage.run_folder import RunFolder
from ripieno.orchestrator.storage.safe_file_writes import private_files, sync_folder, write_durably
from ripieno.orchestrator.storage.uris import join_uri

RUN_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,199}")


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
def fetch_run(storage: str, run: str, state: Path) -> tuple[str, ...]:
    """Recreate a run folder from its newest backup, so that it can be resumed or replayed.

    Work done after the backup is lost and will be recomputed. The folder appears atomically.

    Args:
        storage: The `storage` URI of the run's spec.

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
    if folder.exists():
        raise RunExists(run, str(folder))
    source = Storage(join_uri(storage, run, "journal"))
    folder.parent.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(prefix=".restoring-", dir=folder.parent) as temporary:
        files = RunFolder(Path(temporary) / run)
        lost = JournalBackup(source, files.journal, files.snapshots).restore()
        spec = read_run(files.path).spec
        write_durably(files.spec, [spec.model_dump_json(indent=2).encode(), b"\n"])
        files.path.rename(folder)
    sync_folder(folder.parent)
    return lost
