"""Read-only access to a live, finished or killed run, and to the stages of a chain."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, cast

import msgspec

from ripieno._shared.run_format import FORMAT
from ripieno.orchestrator.engine.journal.reader import JournalReader, list_segments
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.journal.snapshots import Snapshots
from ripieno.orchestrator.engine.storage.run_folder import SCRIPT_TASKS, STAGE_NAME_PATTERN, RunFolder
from ripieno.orchestrator.engine.storage.run_lookup import list_state_entries
from ripieno.orchestrator.engine.storage.safe_file_writes import write_durably
from ripieno.orchestrator.engine.storage.withheld_values import (
    find_secrets,
    hide_values,
    insert_values,
    load_withheld,
    save_withheld,
)
from ripieno.orchestrator.errors import JournalDamaged, UnsupportedRelease
from ripieno.orchestrator.records.migrations.conversion import read_conversion
from ripieno.orchestrator.records.migrations.first_release import complete_start_record, find_release_commit
from ripieno.orchestrator.records.stored_specs import NewerFormat, parse_stored, read_format
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.environment_section import Environment
from ripieno.orchestrator.spec.multi_stage_specs import find_model_stage, list_stage_names


class RecordedRun(NamedTuple):
    """A run opened for reading.

    Attributes:
        started: The journal's first record. Relative paths, as in a bundle, are resolved against the run folder.
        spec: The spec stored in that record.
    """

    files: RunFolder
    journal: JournalReader
    started: Started
    spec: Spec

    @property
    def format(self) -> int:
        """The format in which the run was started."""
        return read_format(cast("Mapping[str, Any]", self.started.spec))


class Resubmission(msgspec.Struct, frozen=True):
    """The working directory, spec folder and `environment` section with which a started run was submitted again."""

    cwd: str
    spec_folder: str
    environment: Mapping[str, Any]
    storage: str = ""  # another URI of the same storage


def save_resubmission(files: RunFolder, new: Resubmission) -> None:
    """Store a resubmission, with its secrets in place of the earlier ones of the run and its stages."""
    parts = {"environment": dict(new.environment)} | ({"storage": new.storage} if new.storage else {})
    for folder in (files.path, *list_state_entries(files.state, f"{files.run}.*-*")):
        stage = STAGE_NAME_PATTERN.fullmatch(folder.name)
        if folder == files.path or (stage and stage["chain"] == files.run and RunFolder(folder).spec.exists()):
            before = load_withheld(RunFolder(folder))
            after = {keys: value for keys, value in before.items() if keys[0] not in parts} | find_secrets(parts)
            if before or after:
                save_withheld(RunFolder(folder), after)
    hidden = hide_values(parts)
    write_durably(files.resubmission, [msgspec.json.encode(msgspec.structs.replace(new, **hidden))])


def read_run(folder: Path, parse: Callable[[object], Spec] = parse_stored) -> RecordedRun:
    """Open a run's journal for reading, without locking it. `parse` makes a spec of the stored one.

    Raises:
        JournalDamaged: The first record is missing or unreadable, or has a spec that this version cannot parse.
        UnsupportedRelease: A newer release wrote or converted the run.
    """
    files = RunFolder(folder.resolve())
    journal = JournalReader(files.journal, files.run)
    started = journal.started() if files.journal.is_dir() else None
    if started is None:
        raise JournalDamaged(
            str(files.journal), 0, "the run was killed before it wrote its first record, so it must be started again"
        )
    started = started._replace(spec=insert_values(started.spec, load_withheld(files)))
    try:
        spec = parse(started.spec)
        _ = spec.verb  # raises if the spec has no verb
    except NewerFormat as newer:
        raise UnsupportedRelease(files.run, str(newer)) from None
    except ValueError as error:
        reason = " ".join(str(error).split())
        raise JournalDamaged(str(files.journal), 0, f"this version cannot read the run's spec: {reason}") from None
    if (converted := read_conversion(files.outcomes)) and converted.format > FORMAT:
        raise UnsupportedRelease(files.run, str(NewerFormat(converted.format)))
    started = complete_start_record(files, started)
    start_folder, *paths = (str(_locate_folder(files, path)) for path in (started.folder, *started.paths))
    return _apply_resubmission(
        RecordedRun(files, journal, started._replace(folder=start_folder, paths=tuple(paths)), spec)
    )


def _locate_folder(files: RunFolder, recorded: str) -> Path:
    """Return where a recorded folder is now. A script's or notebook's task moves with the state folder."""
    folder = files.path / recorded
    if folder.parent.name != SCRIPT_TASKS or os.path.lexists(folder):
        return folder
    moved = files.state / SCRIPT_TASKS / folder.name
    return moved if os.path.lexists(moved) else folder


def _apply_resubmission(run: RecordedRun) -> RecordedRun:
    """Point a run, or a chain's stage, to the code and environment that were submitted last."""
    files, _, started, spec = run
    submitted = RunFolder(files.state / (started.parent or files.run))
    file = submitted.resubmission
    try:
        stored = msgspec.json.decode(file.read_bytes(), type=Resubmission)
        hidden = {"environment": stored.environment, "storage": stored.storage or None}
        parts = insert_values(hidden, load_withheld(submitted))
        new = msgspec.structs.replace(stored, environment=parts["environment"], storage=parts["storage"] or "")
        spec = spec.model_copy(update={"environment": Environment.model_validate(new.environment)})
    except FileNotFoundError:
        return run
    except (ValueError, msgspec.DecodeError) as error:
        raise JournalDamaged(str(file), 0, f"this file cannot be parsed ({error}); delete it") from None
    if new.storage and isinstance(started.spec, Mapping):
        spec = spec.model_copy(update={"storage": new.storage})
        started = started._replace(spec={**started.spec, "storage": new.storage})
    others = (
        path for path in started.paths if new.cwd == started.folder or not Path(path).is_relative_to(started.folder)
    )
    paths = tuple(dict.fromkeys([new.cwd, new.spec_folder, *others]))
    return run._replace(started=started._replace(folder=new.cwd, paths=paths), spec=spec)


def name_release(run: RecordedRun) -> str:
    """Return the release that started a run, for a message."""
    commit = find_release_commit(run.files, run.format)
    return f"Ripieno {run.started.code.version}" + (f" (commit {commit})" if commit else "")


def require_records(run: RecordedRun) -> None:
    """Raise JournalDamaged unless every record that a resume reads is intact. Cost: 8 µs per event batch."""
    snapshots, numbers, since = Snapshots(run.files.snapshots), list_segments(run.files.journal), 0
    if run.files.snapshots.is_dir() and run.spec.keep_journal == "since_snapshot":
        since = snapshots.find_oldest_position()
    elif run.files.snapshots.is_dir() and numbers[-1] - numbers[0] < len(numbers):
        run.journal.read_last_header()  # checks the order of all segments
        since = snapshots.find_oldest_replayed()
    for _ in run.journal.records(since):
        pass


def require_folders(files: RunFolder) -> None:
    """Raise JournalDamaged if a folder needed for resume or replay exists but is unreadable."""
    for folder in (files.snapshots, files.values, files.kept):
        try:
            os.scandir(folder).close()
        except OSError as error:
            if os.path.lexists(folder):
                raise JournalDamaged(str(folder), 0, f"this folder cannot be read ({error.strerror})") from None


def list_stage_folders(folder: Path) -> Sequence[Path]:
    """Return the folders of a chain's started stages, or the run's own folder if it is not a chain."""
    files, _, _, spec = read_run(folder)
    names = list_stage_names(spec, files.run) if spec.then else [files.run]
    return [files.state / name for name in names if not RunFolder(files.state / name).is_vacant()]


def find_model_folder(stages: Sequence[Path]) -> Path:
    """Return the one of these stage folders that holds the chain's model; see `find_model_stage`."""
    return stages[find_model_stage({stage.name: read_run(stage).spec for stage in stages})]
