"""The files of the first release (06598dc), which lack what every later one records."""

from __future__ import annotations

import re
from math import nan
from pathlib import Path
from typing import Any

from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.journal.segment_file_format import NO_JOURNAL_ID
from ripieno.orchestrator.engine.storage.run_folder import RunFolder

LIBRARIES = re.compile(r"/lib(64)?/python3[.\d]*(\.zip|/lib-dynload)?$|/(site|dist)-packages(/|$)")


def is_first_release(files: RunFolder) -> bool:
    return JournalReader(files.journal, files.run).read_journal_id() == NO_JOURNAL_ID


def find_release_commit(files: RunFolder, stored_format: int) -> str:
    """Return the commit of one of the three releases that share the version 0.1.0; "" for any other."""
    return "06598dc" if is_first_release(files) else {1: "f0f68e89", 2: "5b17cb43"}.get(stored_format, "")


def complete_start_record(files: RunFolder, started: Started) -> Started:
    """Return the record as later releases write it. The first recorded all of sys.path, and no working directory."""
    if not is_first_release(files):
        return started
    user_paths = tuple(path for path in started.paths if not LIBRARIES.search(path))
    return started._replace(folder=str(Path.cwd()), paths=user_paths, code=started.code._replace(version="0.1.0"))


def complete_unsealed_outcome(files: RunFolder, content: dict[str, Any]) -> dict[str, Any] | None:
    """Return an outcome.json without a seal in today's form; None if its release wrote seals.

    The first release wrote null for a number that is not finite.
    """
    if not is_first_release(files):
        return None
    metrics = {name: nan if value is None else value for name, value in content["metrics"].items()}
    saved = content["time_saved"] and {"workers": len(content["workers"]), "unfinished": 0, **content["time_saved"]}
    return content | {"metrics": metrics, "time_saved": saved}
