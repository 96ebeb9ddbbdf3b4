"""A stored run's outcomes: event batches with their metric rows, decisions, closed rounds and changes of workers."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from math import inf
from pathlib import Path
from time import monotonic
from typing import NamedTuple, Protocol

from ripieno._shared.run_format import FORMAT
from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.core.messages import Actions, ClosedRound, Decision, DecisionRecord, EventBatch
from ripieno.orchestrator.engine.journal.engine_presence import has_engine
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.journal.snapshots import Snapshots
from ripieno.orchestrator.engine.outcomes.outcome_reading import OutcomeCursor, find_last_number, read_trials
from ripieno.orchestrator.engine.outcomes.outcome_records import EngineStart, HandledBatch, TrialUpdate
from ripieno.orchestrator.records.migrations.conversion import Conversion, convert_for_reading
from ripieno.orchestrator.records.stored_run_reader import RecordedRun, name_release, read_run


class OutcomeFolder(NamedTuple):
    """The place of a run's outcome log, and the record of its conversion if an earlier release wrote the run."""

    path: Path
    conversion: Conversion = Conversion()


def locate_outcomes(run: RecordedRun) -> OutcomeFolder:
    """Return a run's outcome log, after converting the run if it has an earlier format. Raises OSError."""
    if run.format == FORMAT:
        return OutcomeFolder(run.files.outcomes)
    is_live = has_engine(run.files)
    return OutcomeFolder(*convert_for_reading(run.files, run.started, run.spec, run.format, has_engine=is_live))


class OutcomeObserver(Protocol):
    """An `Observer` that also learns when an engine starts."""

    def observe(self, batch: EventBatch, actions: Actions) -> None: ...

    def observe_start(self, start: EngineStart) -> None: ...


class OutcomeFollower[T: OutcomeObserver]:
    """Passes a run's outcomes to `observer`, also those that it adds later.

    If a resume supersedes outcomes that were passed on, they are read again from the start, with a new `observer`.

    Args:
        since: See `OutcomeCursor`.
    """

    observer: T
    _records: Iterator[EngineStart | HandledBatch] | None  # a partly consumed read

    def __init__(self, run: RecordedRun, observe: Callable[[], T], since: int = 0) -> None:
        self._run = run
        self._observe = observe
        self._since = since
        self._begin(locate_outcomes(run))

    @property
    def folder(self) -> Path:
        return self._located.path

    @property
    def problems(self) -> list[str]:
        """A sentence for each part of the run so far that could not be read."""
        return _list_problems(self._located, self._cursor, self._expected if self._records is None else 0)

    def read_new_records(self, for_s: float = inf) -> bool:
        """Process new records for up to about `for_s` seconds. Return whether the end of the log was reached."""
        until_s = monotonic() + for_s
        if self._records is None:
            located = locate_outcomes(self._run)
            if located != self._located or self._cursor.is_superseded():
                self._begin(located)
            self._expected, self._records = _count_stored_batches(self._run, located), self._cursor.read()
        for record in self._records:
            if isinstance(record, EngineStart):
                self.observer.observe_start(record)
            else:
                self.observer.observe(record.batch, record.actions)
            if monotonic() > until_s:
                return False
        self._records = None
        return True

    def _begin(self, located: OutcomeFolder) -> None:
        self._located, self._cursor = located, OutcomeCursor(located.path, self._since)
        self.observer, self._records, self._expected = self._observe(), None, 0


def read_batches(run: RecordedRun, problems: list[str] | None = None) -> Iterator[HandledBatch]:
    """Yield a run's event batches so far. What cannot be read is then added to `problems`, or else is a warning."""
    located = locate_outcomes(run)
    expected, cursor = _count_stored_batches(run, located), OutcomeCursor(located.path)
    yield from (record for record in cursor.read() if isinstance(record, HandledBatch))
    if problems is None:
        warn_of_problems(run.files.run, _list_problems(located, cursor, expected))
    else:
        problems += _list_problems(located, cursor, expected)


class LoggedTrials(NamedTuple):
    """A search's trials so far.

    Attributes:
        problems: A sentence for each part of the log whose trials cannot be read.
        unconverted: A sentence for each part of an earlier release's run that the log lacks.
    """

    trials: TrialUpdate
    problems: Sequence[str] = ()
    unconverted: Sequence[str] = ()


def read_trial_updates(run: RecordedRun) -> LoggedTrials:
    located = locate_outcomes(run)
    expected = _count_stored_batches(run, located)
    trials, problems = read_trials(located.path)
    if not located.path.is_dir() and not isinstance(run.journal.last(), Started):
        problems.append(f"{located.path} is missing")
    elif expected and not problems and (last := find_last_number(located.path)) < expected:
        problems.append(_describe_early_end(located, last, expected))
    return LoggedTrials(trials, problems, located.conversion.missing)


def read_decisions(folder: Path) -> Iterator[DecisionRecord | ClosedRound]:
    """Yield a run's decisions and closed rounds so far, each round after its decision.

    An earlier format has no decisions, so one is given that names the release which can explain them.
    """
    run = read_run(folder)
    why, is_explained = f"not stored; {name_release(run)} can show the reason", run.format == FORMAT
    for record in read_batches(run):
        actions = record.actions
        is_explained |= bool(actions.decided) and not actions.leased  # earlier formats stored a lease's decisions
        decided = deque(actions.decided)
        for closed in actions.closed:
            while decided and decided[0].round <= closed.round:
                yield decided.popleft()
            if not (is_explained or actions.decided):
                counts = closed.eligible, closed.present, closed.arrived
                yield DecisionRecord(closed.round, *counts, Decision(closed.wait_for, why))
            yield closed
        yield from decided


def warn_of_problems(run: str, problems: Sequence[str]) -> None:
    for problem in problems:
        Warn.RECOVERED.log("warning: part of run %s is left out: %s", run, problem)


def _count_stored_batches(run: RecordedRun, located: OutcomeFolder) -> int:
    """Return how many event batches the log must have. An engine syncs it before each snapshot."""
    return 0 if located.conversion.last_part else Snapshots(run.files.snapshots).find_newest_number()


def _describe_early_end(located: OutcomeFolder, last: int, expected: int) -> str:
    return f"{located.path} ends at event batch {last:,} of {expected:,}"


def _list_problems(located: OutcomeFolder, cursor: OutcomeCursor, expected: int) -> list[str]:
    end = [_describe_early_end(located, cursor.number, expected)] if cursor.number < expected else []
    return [*located.conversion.missing, *cursor.problems, *end]
