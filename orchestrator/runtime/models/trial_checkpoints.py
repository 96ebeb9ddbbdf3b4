"""The best trials of a search over a function, Tune trainable or command, with their checkpoints."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.storage.cache_folder import hash_values, open_cache
from ripieno.orchestrator.engine.storage.run_folder import RunFolder, locate_command_checkpoints
from ripieno.orchestrator.engine.storage.run_lookup import LAST, NoSuchRun, find_run, list_state_entries
from ripieno.orchestrator.engine.storage.tune_records import (
    TuneExperimentRecord,
    TuneTrialRecord,
    decode_config,
    format_trial_id,
    load_record,
    unpack_trial,
)
from ripieno.orchestrator.engine.storage.uris import is_object_store, join_uri
from ripieno.orchestrator.engine.tensor_store.saved_checkpoints import CheckpointReplaced, copy_saved_checkpoint
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.records.migrations.trial_files import is_translated_tune_trial, read_config, read_tune_index
from ripieno.orchestrator.records.stored_specs import read_stored
from ripieno.orchestrator.records.stored_trials import StoredTrials, read_search_spec, read_stored_trials
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.search_section import Search

ATTEMPTS = 5
RETRY_S = 0.2

SO_FAR_FIX = "wait for it, resume it, or set merge.so_far (so_far=True in Python) to merge its best trials so far"


class TrialCheckpoint(NamedTuple):
    """A trial.

    Attributes:
        name: RUN/RANK-trial-NUMBER, like the models of a task's search.
        folder: Its last checkpoint, or its own folder if it saved none.
        config: Its configuration, with labels in place of Python objects.
        trial_id: Its ID, if the search is a Tune experiment.
        scores: Its last metrics.
    """

    name: str
    folder: Path
    config: Mapping[str, Any]
    trial_id: str = ""
    scores: Mapping[str, float] = {}


def find_search(state: Path, name: str) -> RunFolder:
    """Find a search by its name or folder, its Tune experiment's folder, or the submitted script that started it.

    Raises:
        BadInput: There is no such search, or the script started several.
    """
    if "/" in name:
        folder = Path(name).expanduser().resolve()
        return RunFolder(folder if RunFolder(folder).spec.is_file() else find_run(folder, LAST, "search"))
    try:
        files = RunFolder(find_run(state, name, "search"))
    except NoSuchRun:
        links = (RunFolder(script).script_runs / name for script in list_state_entries(state))
        if link := next(filter(os.path.isfile, links), None):
            return _follow_link(link)
        raise
    return _find_script_search(files) or files


def _find_script_search(script: RunFolder) -> RunFolder | None:
    searches = []
    missing = None
    for link in sorted(script.script_runs.glob("[!.]*")):
        try:
            started = _follow_link(link)
        except BadInput as error:  # a run that failed validation has no folder either
            missing = error
            continue
        if read_stored(started.spec).search:
            searches.append(started)
    if missing and not searches:
        raise missing
    if len(searches) > 1:
        names = ", ".join(search.run for search in searches)
        raise BadInput(f"the script {script.run} started several searches; name one of them: {names}")
    return searches[0] if searches else None


def _follow_link(link: Path) -> RunFolder:
    files = RunFolder(Path(link.read_text(encoding="utf-8")))
    if not files.spec.is_file():
        raise BadInput(f"the run {link.name} was in {files.path}, which this host lacks; use a shared folder for it")
    return files


def list_best_trials(files: RunFolder, top: int | None, *, so_far: bool = False) -> list[TrialCheckpoint]:
    """Return the `top` trials, best first. The default is `search.keep`, or all if the search has no metric.

    Args:
        so_far: Accept an unfinished search. If it frees a checkpoint meanwhile, its trials are read again.

    Raises:
        BadInput: The search has not finished, cannot tell that many best trials, or keeps replacing them.
    """
    for _ in range(ATTEMPTS - 1):
        with suppress(CheckpointReplaced):
            return _list_best_once(files, top, so_far=so_far)
        time.sleep(RETRY_S)
    return _list_best_once(files, top, so_far=so_far)


def copy_checkpoint(files: RunFolder, ref: str) -> Path:
    """Return a cached copy of a checkpoint that an unfinished search may free. Raises CheckpointReplaced."""
    journal_id = JournalReader(files.journal, files.run).read_journal_id()
    copy = open_cache() / hash_values([files.path.resolve(), journal_id, ref])
    return copy if copy.is_dir() else copy_saved_checkpoint(read_search_spec(files).storage, files, ref, copy)


def _list_best_once(files: RunFolder, top: int | None, *, so_far: bool) -> list[TrialCheckpoint]:
    spec = read_search_spec(files)
    assert spec.search is not None
    stored = read_stored_trials(files)
    is_tune = spec.search.advisor == "tune"
    if stored.is_partial and not (so_far or stored.has_results):
        raise BadInput(f"the search {files.run} has not finished; {SO_FAR_FIX}")
    stored.require_all()
    trials = _rank_tune_trials(stored, spec.search, top) if is_tune else _rank_rows(stored, spec, top)
    if not trials:
        raise BadInput(f"no trial of the search {files.run} has ended with a result; see `ripieno show {files.run}`")
    return trials


def _read_tune_records(stored: StoredTrials) -> tuple[bool, list[TuneTrialRecord]]:
    """Return whether an experiment has a metric, and the trials that ended without an error."""
    if index := read_tune_index(stored.files):
        return index
    log = stored.log
    if not log.experiment:
        raise BadInput(
            f"the search {stored.files.run} has not published its trials; resume it, or pass a list of its results to "
            "ripieno.merge"
        )
    records = (unpack_trial(log.tune[trial_id]) for trial_id in sorted(log.tune, key=int))
    ended = [record for record in records if record.status == "TERMINATED"]
    return bool(load_record(log.experiment, TuneExperimentRecord).metrics), ended


def _rank_tune_trials(stored: StoredTrials, search: Search, top: int | None) -> list[TrialCheckpoint]:
    """Rank Tune trials by their last results, as `get_best_result` does."""
    files = stored.files
    has_metric, trials = _read_tune_records(stored)
    if has_metric:
        trials = [trial for trial in trials if trial.value is not None]
        trials.sort(key=lambda trial: trial.value or 0.0, reverse=search.direction == "max")
        trials = trials[: top or search.keep]
    elif top is not None and top < len(trials):
        raise _refuse_unranked(files, top)
    found = []
    for rank, trial in enumerate(trials, start=1):
        label = f"earlier-{trial.trial_id}" if trial.number is None else f"trial-{trial.number}"
        folder = files.state / (trial.latest.path if trial.latest else trial.folder or "")
        if not folder.is_dir() and trial.number is not None:
            folder = _locate_reported(stored, trial.number)
        config = decode_config(trial.last_result.get("config", trial.config))
        scores = select_numbers(trial.last_result)
        found.append(TrialCheckpoint(f"{files.run}/{rank}-{label}", folder, config, trial.trial_id, scores))
    return found


def _rank_rows(stored: StoredTrials, spec: Spec, top: int | None) -> list[TrialCheckpoint]:
    assert spec.search is not None
    files = stored.files
    rows = [row for row in stored.table.drop_columns("points").to_pylist() if row["status"] != "running"]
    usable = [row for row in rows if row["value"] is not None and row.get("feasible", True)]
    kept = sorted((row for row in rows if row["rank"]), key=lambda row: row["rank"])
    is_unranked = spec.search.metric == "training_iteration" and kept and is_translated_tune_trial(kept[0])
    if not spec.search.has_metric or is_unranked:
        kept = [row for row in rows if row["status"] == "done"]
        if top is not None and top < len(kept):
            raise _refuse_unranked(files, top)
    elif top is not None and spec.search.keep < min(top, len(usable)):
        raise BadInput(
            f"the search {files.run} kept its best {len(kept)} trials, not {top}; ask for fewer, or search with a "
            "larger search.keep"
        )
    return [
        TrialCheckpoint(
            f"{files.run}/{rank}-trial-{row['trial']}",
            _locate_checkpoint(stored, spec, row["trial"], hash(row["ended_s"])),
            read_config(files, row),
            format_trial_id(row["trial"]),
            select_numbers(
                {name.removeprefix("metric."): row[name] for name in row if name.startswith("metric.")}
                | {spec.search.metric: row["value"]}
            ),
        )
        for rank, row in enumerate(kept[:top], start=1)
    ]


def select_numbers(result: Mapping[str, Any]) -> dict[str, float]:
    """Return the entries of a trial's result that can be scores."""
    return {name: float(value) for name, value in result.items() if isinstance(value, int | float)}


def _refuse_unranked(files: RunFolder, top: int) -> BadInput:
    return BadInput(
        f"the search {files.run} has no metric that tells its best {top} trials; merge all of them by leaving out top, "
        "or give the search a metric and a mode"
    )


def _locate_reported(stored: StoredTrials, trial: int) -> Path:
    """Return the folder of a trial's last reported checkpoint, which is missing if it has none."""
    if not stored.has_results and (ref := stored.log.saved.get(trial)):
        return copy_checkpoint(stored.files, ref)
    return stored.files.locate_trial_checkpoint(trial)


def _locate_checkpoint(stored: StoredTrials, spec: Spec, trial: int, version: int) -> Path:
    """Return a trial's reported checkpoint, or else a command's `{checkpoint_dir}`, or else the trial's folder."""
    files = stored.files
    reported = _locate_reported(stored, trial)
    if reported.is_dir():
        return reported
    if spec.search is not None and spec.search.command:
        uri = join_uri(locate_command_checkpoints(spec.storage, files), f"trial-{trial}")
        from ripieno.orchestrator.runtime.models.model_cache import download_folder  # imports torch

        folder = download_folder(uri, version) if is_object_store(uri) else Path(uri.removeprefix("file://"))
        if any(folder.glob("[!.]*")):
            return folder
    return reported.parent
