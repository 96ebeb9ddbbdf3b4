"""Detection of an existing run under a given name. A run exists once its journal has a first record."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from shutil import rmtree
from typing import Any

from ripieno._shared.run_format import FORMAT
from ripieno.cluster.runtime_environment import is_confined
from ripieno.cluster.shared_memory import SharedMemoryFull
from ripieno.orchestrator.engine.journal.lock import JournalLock
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.errors import BadInput, JournalDamaged, ValueStoreFull, describe_recovery
from ripieno.orchestrator.records.run_diff import diff_json
from ripieno.orchestrator.records.stored_run_reader import read_run
from ripieno.orchestrator.records.stored_specs import copy_format, parse_stored, read_format
from ripieno.orchestrator.runs.lifecycle.last_run_lookup import resolve_last
from ripieno.orchestrator.runs.preflight.resume_overrides import may_change
from ripieno.orchestrator.runs.verb_registry import get_verb
from ripieno.orchestrator.runtime.models.previous_stage_artifacts import resolve_previous
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.merge_section import Merge
from ripieno.orchestrator.spec.search_section import MAX_TRIALS

MAX_KEYS_SHOWN = 5
"""Maximum number of differing spec keys listed in an error."""

MUTABLE_KEYS = ("state", "resources", "environment", "threads", "held_out", "allow_overlap")
"""Spec keys that may differ on resume, beside those that only affect memory.

The state folder, resources and environment may change. A resumed run keeps its original thread count, which preserves
bit-exact results, and its splits.
"""

STARTUP_FILES = frozenset(
    {"spec.json", "spec.json.tmp", "code", "journal", "kept", "snapshots", "values", "resubmission.json", "backup.json"}
    | {".spilled", "trained_samples.json", "trained_samples.json.tmp", "withheld.json", "withheld.json.tmp"}
)
"""Files that a run folder may contain before the first journal record is written."""


class FolderOccupied(BadInput):
    """The path for a new run is occupied by something that is not a run."""

    def __init__(self, run: str, folder: str) -> None:
        super().__init__(run, folder)
        self.run, self.folder = run, folder

    def __str__(self) -> str:
        return f"{self.folder} already exists and is not a run folder. It was not modified; choose another run name."


class SpecMismatch(BadInput):
    """A run of this name exists with a different spec. `differing` lists the keys."""

    def __init__(self, run: str, folder: str, differing: tuple[str, ...]) -> None:
        super().__init__(run, folder, differing)
        self.run, self.folder, self.differing = run, folder, differing

    def __str__(self) -> str:
        named = ", ".join(self.differing[:MAX_KEYS_SHOWN])
        suffix = f" and {len(self.differing) - MAX_KEYS_SHOWN} more" if len(self.differing) > MAX_KEYS_SHOWN else ""
        return (
            f"run {self.run!r} in {self.folder} was started with a different spec: {named}{suffix} changed. Resume it "
            f"with its original spec (ripieno resume {self.run}), or choose another name."
        )


def find_existing_run(spec: Spec, name: str, open_keys: Collection[str] = ()) -> Path | None:
    """Return the folder of the run with this name, or None if it has not been started.

    Args:
        open_keys: See `Location.open_keys`. The run keeps the values that it has chosen for them.

    Raises:
        SpecMismatch: The run was started with a spec that differs in a key that a resume cannot change.
        JournalHeld: Another engine is starting the run.
        JournalDamaged: The journal cannot be read.
    """
    files = RunFolder(Path(spec.state).resolve() / name)
    if not has_started(files):
        return None
    run = read_run(files.path)
    keys = _list_differences(run.spec, spec, name, open_keys)
    if keys and isinstance(stored := run.started.spec, dict) and read_format(stored) != FORMAT:
        # Its command relied on the defaults of its release.
        filled = {"search": {"trials"}} if spec.search and spec.search.trials == MAX_TRIALS else None
        written = copy_format(stored, spec.model_dump(mode="json", exclude_unset=True, exclude=filled))
        keys = _list_differences(run.spec, parse_stored(written), name, open_keys)
    if keys:
        raise SpecMismatch(name, str(files.path), keys)
    return files.path


def _list_differences(known: Spec, spec: Spec, name: str, open_keys: Collection[str]) -> tuple[str, ...]:
    """Return the keys in which a spec differs from that of the run `name`, and which a resume cannot change."""
    stored, requested = (resolve_last(item, before=name) for item in (known, spec))
    if (old := stored.search) and (new := requested.search) and new.extends == "last":
        requested = requested.model_copy(update={"search": new.model_copy(update={"extends": old.extends})})
    kept = {key: getattr(stored.tracking, key) for key in open_keys}
    requested = requested.model_copy(update={"tracking": requested.tracking.model_copy(update=kept)})
    if spec.deterministic == "auto":  # leaves the choice to Ripieno, so the run keeps its own
        requested = requested.model_copy(update={"deterministic": stored.deterministic})
    has_inputs = True
    try:
        requested = requested if requested.previous == stored.previous else resolve_previous(requested)
        requested = requested if spec.then else get_verb(spec).resolved(requested)
    except BadInput:  # the runs that it started from may be on another machine, but it keeps copies of its inputs
        has_inputs = False
    has_inputs = has_inputs and not _took_trials_so_far(stored, spec, requested)
    found = diff_json(_dump_for_comparison(stored), _dump_for_comparison(requested))
    keys = (
        re.sub(r"replaced_rule.*", "aggregation", difference.name)  # the key that its user wrote
        for difference in found
        if difference.name.partition(".")[0] not in MUTABLE_KEYS
        and not may_change(stored, difference.name)
        and (has_inputs or not _is_resolved(difference.name, spec))
    )
    return tuple(dict.fromkeys(keys))


def _is_resolved(key: str, spec: Spec) -> bool:
    """Return whether the verb fills in this key, or one that contains it, from other runs."""
    return any(f"{key}.".startswith(f"{name}.") for name in get_verb(spec).resolved_keys)


def _took_trials_so_far(stored: Spec, given: Spec, resolved: Spec) -> bool:
    """Return whether a run took the trials so far of the same searches, which may have others by now."""
    if stored.search and stored.search.start_from and given.search and (name := given.search.start_from):
        return name == "last" or stored.search.start_from.startswith(name)
    if stored.merge and stored.merge.so_far and resolved.merge:
        return _list_origins(stored.merge) == _list_origins(resolved.merge)
    return False


def _list_origins(merge: Merge) -> set[str]:
    sources = (*merge.sources, merge.base or "")
    return {source if isinstance(source, str) else source.run or source.path for source in sources}


def _dump_for_comparison(spec: Spec) -> dict[str, Any]:
    """Dump a spec. `together: auto` becomes 1, as it gives equal weights."""
    data = spec.model_dump(mode="json")
    del data["schedule"]["after"]  # a controller adds the runs whose models the spec names
    if data["flower"]:  # these follow from the machine and from `resources`
        del data["flower"]["workers"], data["flower"]["server_on_worker"]
    for federate in filter(None, (stage["federate"] for stage in (data, *data["then"]))):
        federate["evaluate_clients"] = federate["evaluate_clients"] or None
        if federate["together"] == "auto":
            federate["together"] = 1
    data["then"] = {str(number): stage for number, stage in enumerate(data["then"])}  # to compare their keys
    return data


def has_started(files: RunFolder) -> bool:
    """Return whether the folder holds a run. Delete the remains of one that died before its first record.

    Raises:
        JournalHeld: Another engine is starting the run.
        FolderOccupied: The path holds something else.
        JournalDamaged: The journal cannot be read.
    """
    if (is_confined() and files.is_vacant()) or not files.path.exists():
        return False
    if _has_first_record(files):
        return True
    names = {path.name for path in files.path.iterdir()} if files.path.is_dir() else {""}
    if names and (not names <= STARTUP_FILES or names.isdisjoint({"spec.json", "spec.json.tmp"})):
        raise FolderOccupied(files.run, str(files.path))
    files.journal.mkdir(exist_ok=True)
    lock = JournalLock(files.journal)
    try:
        if _has_first_record(files):
            return True
        rmtree(files.path, ignore_errors=is_confined())  # which leaves the empty folder
        return False
    finally:
        lock.release()


def _has_first_record(files: RunFolder) -> bool:
    return files.journal.exists() and JournalReader(files.journal, files.run).started() is not None


@contextmanager
def clean_up_failed_start(files: RunFolder) -> Iterator[None]:
    """Delete the run folder if the block fails before the first journal record is written.

    Out-of-space errors gain a hint that says whether to restart or resume the run.

    Raises:
        ValueStoreFull: Shared memory is full.
    """
    try:
        yield
    except BaseException as error:
        started = True  # never delete a run whose journal is merely unreadable
        with suppress(JournalDamaged):
            started = _has_first_record(files)
        if not started:
            rmtree(files.path, ignore_errors=True)
        if isinstance(error, SharedMemoryFull | ValueStoreFull):
            raise ValueStoreFull(
                files.run, error.reason if isinstance(error, ValueStoreFull) else str(error), started
            ) from error
        if isinstance(error, OSError):
            error.add_note(describe_recovery(files.run, started))
        raise
