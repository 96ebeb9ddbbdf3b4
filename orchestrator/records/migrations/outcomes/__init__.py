"""The outcomes of a run of formats 0 to 8, which stored only its inputs, rebuilt without its strategy.

A journal has each work item's result, but not the request. `journal_window` infers the requests, and one reader for
each kind of run derives the metric rows and rounds. `trials` recovers the trials of a search. These modules describe
what earlier releases did, so they must not follow later changes of the strategies.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from ripieno.orchestrator.engine.journal.records import Ended, Resumed, Snapshot
from ripieno.orchestrator.engine.outcomes.outcome_records import TrialUpdate
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.records.migrations.outcomes.federation import BufferedFederation, Federation, FlowerProject
from ripieno.orchestrator.records.migrations.outcomes.forgotten_records import recover_gap
from ripieno.orchestrator.records.migrations.outcomes.formats import get_layout
from ripieno.orchestrator.records.migrations.outcomes.journal_window import JournalWindow, Reader, Recovery
from ripieno.orchestrator.records.migrations.outcomes.merges import Compression, Merge, Prediction
from ripieno.orchestrator.records.migrations.outcomes.old_run import OldRun, OldSnapshot
from ripieno.orchestrator.records.migrations.outcomes.policy_searches import ShortRuns, Supernet
from ripieno.orchestrator.records.migrations.outcomes.scripts import Command
from ripieno.orchestrator.records.migrations.outcomes.searches import ObjectiveSearch, TaskSearch
from ripieno.orchestrator.records.migrations.outcomes.training import Training
from ripieno.orchestrator.records.migrations.outcomes.trials import list_trials, recover_tags, recover_trials
from ripieno.orchestrator.spec import Spec


class Recovered(NamedTuple):
    """The outcomes of an old run.

    Attributes:
        batches: Each event batch with its number and actions, and the journal's other records between them.
        trials: All trials of a search.
        tags: The tags that its outcome.json lacks.
        missing: A sentence for each part that could not be read. It grows while `batches` is consumed.
    """

    batches: Iterable[Recovery]
    trials: TrialUpdate | None
    tags: Mapping[str, str]
    missing: Sequence[str]


def recover_outcomes(files: RunFolder, spec: Spec, stored_format: int) -> Recovered:
    """Read the outcomes of a run, and write nothing. Release 06598dc has the format 0.

    Cost: linear in the journal's length. Memory grows only with the trials and the result tables.
    """
    run = OldRun(files, spec, get_layout(stored_format))
    if spec.search is None or spec.then:
        return Recovered(_read_batches(run, None), None, {}, run.missing)
    trials, tags = recover_trials(run, spec.search), {}
    with run.skip_unreadable("the chosen trial"):
        tags = recover_tags(run, trials)
    return Recovered(_read_batches(run, trials), trials, tags, run.missing)


def _read_batches(run: OldRun, trials: TrialUpdate | None) -> Iterator[Recovery]:
    number, now_s = 0, 0.0
    for start in run.list_starts():
        if start.batches > number:
            yield from recover_gap(start, number, now_s)
        reader = Reader(run, start)
        with run.skip_unreadable("the metrics"):
            reader = _make_reader(run, start, trials)
        for record in JournalWindow(reader).read():
            if not isinstance(record, Resumed | Snapshot | Ended):
                number, now_s = record[0], record[1].now_s
            yield record


def _make_reader(run: OldRun, start: OldSnapshot, update: TrialUpdate | None) -> Reader:
    spec = run.spec
    if spec.search is not None and update is not None:
        trials = list_trials(update, spec.search)
        if spec.searches_objective:
            return ObjectiveSearch(run, start, trials)
        if spec.search.autohas is None:
            return TaskSearch(run, start, trials)
        return (Supernet if run.has_gradients else ShortRuns)(run, start, trials)
    if spec.federate is not None and not spec.then:
        return (BufferedFederation if spec.federate.aggregation.name == "fedbuff" else Federation)(run, start)
    readers = {
        "train": Training,
        "merge": Merge,
        "compress": Compression,
        "predict": Prediction,
        "command": Command,
        "flower": FlowerProject,
    }
    return (Reader if spec.then else readers[spec.verb])(run, start)
