"""Bundles: a run packed into one file, without secrets, so that someone else can inspect and replay it."""

from __future__ import annotations

import json
import tarfile
from collections.abc import Iterable, Sequence
from contextlib import closing
from dataclasses import replace
from importlib.metadata import distributions
from pathlib import Path
from shutil import copystat
from tempfile import TemporaryDirectory
from typing import Any

import msgspec

from ripieno._shared.code_importer import CodeCopy, SourceFiles
from ripieno._shared.run_format import FORMAT
from ripieno.orchestrator.engine.core.messages import Event, EventBatch, Failure, Result
from ripieno.orchestrator.engine.journal.file_journal import FileJournal
from ripieno.orchestrator.engine.journal.reader import list_segments
from ripieno.orchestrator.engine.journal.records import Ended, Record, Started
from ripieno.orchestrator.engine.outcomes.outcome_log import OutcomeLogWriter
from ripieno.orchestrator.engine.outcomes.outcome_reading import OutcomeCursor, read_trials
from ripieno.orchestrator.engine.storage.code_copies import find_latest_version, find_owner
from ripieno.orchestrator.engine.storage.git_status import find_ignored
from ripieno.orchestrator.engine.storage.run_folder import SCRIPT_TASKS, RunFolder
from ripieno.orchestrator.engine.storage.uris import redact_credentials, redact_source, redact_spec
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.records.migrations.conversion import save_conversion
from ripieno.orchestrator.records.stored_outcomes import locate_outcomes, warn_of_problems
from ripieno.orchestrator.records.stored_run_reader import RecordedRun, list_stage_folders, read_run
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome, save_outcome
from ripieno.orchestrator.records.trial_table_rows import TrialRow

SUFFIX = ".tar.gz"
CODE = "code"
VERSIONS = "versions.txt"
LEFT_OUT = "left-out.txt"
"""The names of the source files that are not in `CODE`, because Git ignores them."""


class NotABundle(BadInput):
    """A file was not written by `write_bundle`."""

    def __init__(self, file: str, reason: str) -> None:
        super().__init__(file, reason)
        self.file, self.reason = file, reason

    def __str__(self) -> str:
        return f"{self.file} is not a run bundle: {self.reason}. Create one with `ripieno bundle RUN`."


def is_bundle(run: str) -> bool:
    """Return whether a run argument is the path of a bundle."""
    return run.endswith(SUFFIX)


def write_bundle(folder: Path, target: Path, logs: Iterable[Path] = ()) -> Sequence[str]:
    """Write a run, or a chain with its stages, to the archive `target`. Return the names of the files in it.

    The bundle has journals, specs, outcome logs, summaries, the newest snapshots, logs (including the extra `logs`),
    package versions and the user modules that the task imports, unless Git ignores them. It has no data or models, and
    credentials are hidden. Raises JournalDamaged.
    """
    folder = folder.resolve()
    with TemporaryDirectory() as temporary:
        top = Path(temporary)
        for part in dict.fromkeys([folder, *list_stage_folders(folder)]):
            run = read_run(part)
            _copy_run(run, RunFolder(top / part.name))
            _copy_code(run, top / CODE)
        for log in logs:
            _copy_text(log, top / folder.name / log.name)
        packages = sorted(f"{package.name}=={package.version}" for package in distributions())
        (top / VERSIONS).write_text("\n".join([*dict.fromkeys(packages), ""]), encoding="utf-8")
        with tarfile.open(target, "w:gz") as archive:
            for entry in [top / folder.name, *sorted(top.iterdir())]:  # the first entry identifies the run
                if entry.name not in archive.getnames():
                    archive.add(entry, entry.name)
            return [member.name for member in archive.getmembers() if member.isfile()]


def open_bundle(file: Path, into: Path) -> Path:
    """Extract a bundle into an empty folder and return the folder of its run. Raises NotABundle."""
    try:
        with tarfile.open(file) as archive:
            first = archive.next()
            archive.extractall(into, filter="data")  # rejects paths outside the folder
    except (tarfile.TarError, OSError, EOFError) as error:
        raise NotABundle(str(file), str(error)) from None
    if first is None or not RunFolder(into / first.name).journal.is_dir():
        raise NotABundle(str(file), "the archive's first entry is not a run folder")
    return into / first.name


def _copy_run(run: RecordedRun, target: RunFolder) -> None:
    with closing(FileJournal(target.journal, target.run)) as journal:
        journal.append(_sanitize_record(next(run.journal.records())))
        if run.spec.keep_journal == "since_snapshot":
            for number in list_segments(run.files.journal)[1:2]:
                journal.skip_to(run.journal.header(number).position)
        for record in run.journal.records(journal.position):
            journal.append(_sanitize_record(record))
    (target.journal / "lock").unlink()
    _copy_outcomes(run, target)
    _copy_json(run.files.spec, target.spec)
    for log in run.files.path.glob("*.log"):
        _copy_text(log, target.path / log.name)
    for snapshot in sorted(run.files.snapshots.glob("*.json"))[-1:]:
        target.snapshots.mkdir()
        _copy_text(snapshot, target.snapshots / snapshot.name)
    if (outcome := load_outcome(run.files.path)) is not None:
        reason = redact_credentials(outcome.reason)
        save_outcome(
            replace(outcome, folder=target.path, reason=reason, model_file=None, tracking_uri="", mlflow_run_id="")
        )


def _copy_outcomes(run: RecordedRun, target: RunFolder) -> None:
    """Copy the outcome log, without Tune's records, which hold pickles and tracebacks."""
    source, conversion = locate_outcomes(run)
    trials, problems = read_trials(source)
    warn_of_problems(run.files.run, problems)
    cursor, decode = OutcomeCursor(source), msgspec.msgpack.Decoder(TrialRow).decode
    with closing(OutcomeLogWriter(target.outcomes, 0, fence=1)) as log:
        for record in cursor.read():
            log.skip_to(record.number - 1 if cursor.problems else 0)
            log.append(record)
        for number, row in zip(trials.rows, map(decode, trials.rows.values()), strict=True):
            trials.rows[number] = msgspec.Raw(msgspec.msgpack.encode(replace(row, cause=redact_credentials(row.cause))))
        log.append_trials(msgspec.structs.replace(trials, tune={}, experiment=b""))
    if run.format != FORMAT:
        save_conversion(target.outcomes, conversion)


def _sanitize_record(record: Record) -> Record:
    """Remove secrets from a record and point its paths at the bundled code."""
    match record:
        case Started(spec=spec):
            shared = _redact_keeping_trials(spec)
            return record._replace(spec={**shared, "storage": None}, folder=f"../{CODE}", paths=(f"../{CODE}",))
        case EventBatch(events=events):
            return record._replace(events=tuple(_strip_secrets(event) for event in events))
        case Ended(reason=reason):
            return record._replace(reason=redact_credentials(reason), models={})
    return record


def _redact_keeping_trials(spec: Any) -> Any:
    shared: Any = redact_spec(spec)
    match spec:
        case {"search": {"inherited_trials": trials}}:
            shared["search"]["inherited_trials"] = trials
    return shared


def _strip_secrets(event: Event) -> Event:
    if not isinstance(event, Result) or event.failure is None:
        return event
    cause, message, traceback = event.failure
    return event._replace(failure=Failure(cause, redact_credentials(message), redact_credentials(traceback)))


def _copy_code(run: RecordedRun, target: Path) -> None:
    """Copy the task's source files from the run's own copy, or else from the project if they still exist."""
    target.mkdir(exist_ok=True)
    version = find_latest_version(run.files.code)
    kept = None if version is None else SourceFiles(CodeCopy.read(version))
    for name, _ in run.started.sources:
        for file in (Path(path) / name for path in run.started.paths):
            source = None if kept is None else kept.read(str(file))
            if source is None and not file.is_file():
                continue
            if _is_ignored(file, kept):
                with (target / LEFT_OUT).open("a", encoding="utf-8") as names:
                    print(name, file=names)
            else:
                (target / name).parent.mkdir(parents=True, exist_ok=True)
                (target / name).write_bytes(redact_source(name, file.read_bytes() if source is None else source))
            break


def _is_ignored(file: Path, kept: SourceFiles | None) -> bool:
    """Return whether Git ignored a file when the run copied it or, without such a copy, does so now."""
    if file.parent.parent.name == SCRIPT_TASKS:
        return False
    if kept is not None and (owner := find_owner(kept.roots, file)):
        return str(file.relative_to(owner.path)) in owner.ignored
    return bool(find_ignored(file.parent, [file.name]))


def _copy_json(file: Path, target: Path) -> None:
    """Copy a file in which the name of a secret may be a key, or the item before it."""
    try:
        content = json.loads(file.read_bytes())
    except OSError, ValueError:
        content = None
    redacted = _redact_keeping_trials(content)
    if redacted == content:
        _copy_text(file, target)
    else:
        target.write_text(json.dumps(redacted, indent=2), encoding="utf-8")


def _copy_text(file: Path, target: Path) -> None:
    if file.exists():
        target.write_text(redact_credentials(file.read_text(encoding="utf-8", errors="replace")), encoding="utf-8")
        copystat(file, target)
