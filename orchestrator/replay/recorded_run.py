"""A run as its journal has it, to be read: whether it lives, has ended or was killed."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import NamedTuple

from orchestrator.errors import JournalDamaged, OtherRelease
from orchestrator.journal.reader import JournalReader
from orchestrator.journal.records import Started
from orchestrator.spec import Spec
from orchestrator.spec.stored import NewerBehavior, parse_stored
from orchestrator.storage.folder import RunFolder

LIBRARIES = re.compile(r"/lib(64)?/python3[.\d]*(\.zip|/lib-dynload)?$|/(site|dist)-packages(/|$)")


class RecordedRun(NamedTuple):
    """started: the journal's first record; its paths, where they are relative, lead from the run's folder, as in a
    bundle. spec: the one in it."""

    files: RunFolder
    journal: JournalReader
    started: Started
    spec: Spec


def read_run(folder: Path) -> RecordedRun:
    """Opens the journal in a run's folder for reading; no lock is taken.

    Raises:
        JournalDamaged: its beginning cannot be read, or it has none, or a spec of another version.
        OtherRelease: a newer release wrote it.
    """
    files = RunFolder(folder.resolve())
    journal = JournalReader(files.journal, files.run)
    started = journal.started() if files.journal.is_dir() else None
    if started is None:
        raise JournalDamaged(str(files.journal), 0, "the run was killed before it began")
    try:
        spec = parse_stored(started.spec)
        _ = spec.verb  # which it may lack
    except NewerBehavior as newer:
        raise OtherRelease(files.run, str(newer)) from None
    except ValueError as error:
        reason = " ".join(str(error).split())
        raise JournalDamaged(str(files.journal), 0, f"its spec is not one that this version reads: {reason}") from None
    if journal.is_of_first_release():  # which recorded no working directory, and all of its environment's sys.path
        own = tuple(path for path in started.paths if not LIBRARIES.search(path))
        started = started._replace(folder=str(Path.cwd()), paths=own)
    began, *paths = (str(files.path / path) for path in (started.folder, *started.paths))
    return RecordedRun(files, journal, started._replace(folder=began, paths=tuple(paths)), spec)


def read_replayable(folder: Path) -> RecordedRun:
    """Open a run whose journal is to be fed to the core.

    Raises:
        OtherRelease: The first release wrote it. See also `read_run`.
    """
    run = read_run(folder)
    if run.journal.is_of_first_release():
        raise OtherRelease(
            run.files.run,
            "it was written by release 06598dc, whose decisions this release cannot replay. Use that release for "
            "this command; list, show, report, export, resume and `start: run:NAME` work here",
        )
    return run


def require_folders(files: RunFolder) -> None:
    """That whoever goes on with a run, or does it again, can look into the folders of what it has kept.

    Raises JournalDamaged.
    """
    for folder in (files.snapshots, files.values, files.kept):
        try:
            os.scandir(folder).close()
        except OSError as error:
            if os.path.lexists(folder):
                raise JournalDamaged(str(folder), 0, f"this folder cannot be read ({error.strerror})") from None
