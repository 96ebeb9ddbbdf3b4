"""The one reader of a search's trials, whether it runs, was stopped or killed, has failed or has finished."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any

import msgspec

from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.outcomes.outcome_records import TrialUpdate
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.withheld_values import load_spec
from ripieno.orchestrator.errors import BadInput, JournalDamaged
from ripieno.orchestrator.records.stored_outcomes import LoggedTrials, read_trial_updates, warn_of_problems
from ripieno.orchestrator.records.stored_run_reader import read_run
from ripieno.orchestrator.records.stored_specs import parse_stored
from ripieno.orchestrator.records.summary.model_hash_verification import read_end_record
from ripieno.orchestrator.records.trial_table_rows import TRIALS, Curve, TrialRow, build_trial_table
from ripieno.orchestrator.spec import Spec

if TYPE_CHECKING:
    import pyarrow as pa

_decode_curve = msgspec.msgpack.Decoder(list[tuple[float, float]]).decode


@dataclass
class StoredTrials:
    """A search's trials. They are read on first use, and do not change afterwards.

    Its properties raise OSError, ValueError or JournalDamaged.

    Attributes:
        is_partial: The search has not finished.
        has_results: It has finished or failed, and has written its result files.
    """

    files: RunFolder
    is_partial: bool
    has_results: bool

    @cached_property
    def table(self) -> pa.Table:
        """One row per trial; see `build_trial_table`."""
        import pyarrow as pa

        if self.has_results:
            with pa.OSFile(str(self.files.results / TRIALS)) as file:
                return pa.ipc.open_file(file).read_all()
        curves = (self.read_curve(row.trial) for row in self.rows)
        return build_trial_table(self.rows, curves).replace_schema_metadata(self.log.metadata)

    def read_curve(self, trial: int) -> Curve:
        return _decode_curve(self.log.points[trial])

    @cached_property
    def rows(self) -> list[TrialRow]:
        """The trials in order, without their learning curves. This is much faster than `table`."""
        log = self.log
        decode = msgspec.msgpack.Decoder(TrialRow).decode
        rows = {number: decode(log.rows[number]) for number in sorted(log.rows)}
        for rank, number in enumerate(log.ranking, start=1):
            rows[number] = replace(rows[number], rank=rank)
        for number in log.front:
            rows[number] = replace(rows[number], on_front=True)
        return [*rows.values()]

    @property
    def log(self) -> TrialUpdate:
        """The trials in the run's outcome log, without the changes that `problems` names."""
        return self._read.trials

    @property
    def problems(self) -> list[str]:
        """A sentence for each part of the run that cannot be read."""
        return [*self._read.problems, *self._read.unconverted]

    def require_all(self) -> None:
        """Raise BadInput if some trials of an unfinished search cannot be read, so that none is taken for the best."""
        if not self.has_results and self._read.problems:
            raise BadInput(
                f"some trials of the search {self.files.run} cannot be read: {self.problems[0]}. "
                f"`ripieno resume {self.files.run}` writes them again"
            )

    @cached_property
    def _read(self) -> LoggedTrials:
        if JournalReader(self.files.journal, self.files.run).started() is None:
            return LoggedTrials(TrialUpdate())
        logged = read_trial_updates(read_run(self.files.path, _parse_search))
        warn_of_problems(self.files.run, [*logged.problems, *logged.unconverted])
        return logged


def read_stored_trials(files: RunFolder) -> StoredTrials:
    """Open the trials of a search, without importing or unpickling any of its code."""
    has_table = (files.results / TRIALS).is_file()
    if not files.journal.is_dir():  # downloaded from MLflow
        return StoredTrials(files, is_partial=not has_table, has_results=has_table)
    try:
        ended = read_end_record(files)
    except JournalDamaged as damaged:
        warn_of_problems(files.run, [f"{damaged.file} is damaged, so it is unknown whether the search has finished"])
        return StoredTrials(files, is_partial=True, has_results=False)
    is_done = ended is not None and ended.outcome == "done"
    return StoredTrials(files, is_partial=not is_done, has_results=has_table and ended is not None)


def read_search_spec(files: RunFolder) -> Spec:
    """Read a run's spec. A searcher that is not installed here is left out. Raises OSError or ValueError."""
    return _parse_search(load_spec(files.spec))


def _parse_search(stored: Any) -> Spec:
    try:
        return parse_stored(stored)
    except ValueError:
        match stored:
            case {"search": {"method": _, **others}}:
                return parse_stored(dict(stored, search=others))
        raise
