"""A journal handed to the same core again: the state to resume from, or the explanation of a run."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress

from orchestrator.core import Core
from orchestrator.core.protocols import Journal, Observer, Values
from orchestrator.core.records import NOTHING, Actions, Json, Row, Wake
from orchestrator.errors import DecidesOtherwise, JournalDamaged, RunFailed
from orchestrator.journal.code import Code, this_code
from orchestrator.journal.records import Ended, Kept, Record, Resumed, Snapshot, Started
from orchestrator.journal.snapshots import Point, from_json
from orchestrator.replay.lineage import Lineage
from orchestrator.spec import Spec
from orchestrator.values.needed import unfinished
from orchestrator.verbs.core_of import core_of


def lasting(records: Iterable[Record], *, going_on: bool = False) -> Iterator[Record]:
    """All but the wakes at which a run failed that was gone on with: what they brought counts as lost, and is asked for
    again. going_on: so is the last one, if the run's end is that it failed."""
    held: list[Record] = []  # a wake, and the word that the run failed at it
    for record in records:
        if isinstance(record, Ended) and record.outcome == "failed" and held:
            held.append(record)
            continue
        yield from held[1:] if isinstance(record, Resumed) and len(held) > 1 else held
        held = [record] if isinstance(record, Wake) else []
        if not held:
            yield record
    yield from held[1:] if going_on and len(held) > 1 else held


def actions_of(
    core: Core, records: Iterable[Record], code: Code, *, going_on: bool = False
) -> Iterator[tuple[Wake, Actions]]:
    """Every wake that lasts, see `lasting`, and what the core did then.

    code: that wrote the first of the records.
    Raises RunFailed where the run failed; DecidesOtherwise, before it is handled, at a wake to which another way led.
    """
    for record in lasting(records, going_on=going_on):
        if isinstance(record, Started | Resumed):
            code = record.code
        elif isinstance(record, Wake):
            yield record, handled(core, record, code)


def handled(core: Core, wake: Wake, code: Code) -> Actions:
    """What the core does then. code: that wrote the wake. Raises as `actions_of`."""
    if wake.decisions not in ("", core.state.decisions):
        raise DecidesOtherwise(core.state.wakes, str(code), str(this_code()))
    try:
        return core.handle(wake)
    except RunFailed:
        raise
    except Exception as error:
        if code.decides == this_code().decides:
            raise  # a mistake of ours
        raise DecidesOtherwise(core.state.wakes, str(code), str(this_code())) from error


def vouched(records: Iterable[Record], values: Values) -> Iterator[Record]:
    """The same records; on the way the values that they say were kept are vouched for."""
    for record in records:
        if isinstance(record, Started):
            values.vouch(record.given)
        elif isinstance(record, Kept):
            values.vouch(record.checksums)
        yield record


def restore(
    core: Core, records: Iterable[Record], point: Point, code: Code, observers: Sequence[Observer] = ()
) -> Lineage:
    """Brings a new core to the end of the journal; of a run that failed, to just before that.

    records: those since the point. code: that the run was begun by. observers: see them again.
    Returns the lineage of what a fresh pool may have lost. Raises RunFailed where the run failed without a word;
    DecidesOtherwise.
    """
    lineage = Lineage()
    if point.state is not None:
        _load(core, point, point.state)
        lineage.note(unfinished(core))
    for wake, actions in actions_of(core, records, point.code or code, going_on=True):
        lineage.answered(wake.events)
        lineage.note(assignment.work for assignment in actions.submit)
        for observer in observers:
            observer.seen(wake, actions)
    return lineage


def rows_since(spec: Spec, journal: Journal, points: Sequence[Point], code: Code) -> tuple[Point, Sequence[Row]]:
    """The earliest of the points that the journal reaches back to, and what the run has recorded from there on.

    points: the newest first. code: that the run was begun by.
    Raises JournalDamaged: it reaches back to none; RunFailed where the run failed; DecidesOtherwise.
    Cost: a replay's decisions.
    """
    earliest, core = points[-1], core_of(spec)
    if earliest.state is not None:
        _load(core, earliest, earliest.state)
    try:
        done = actions_of(core, journal.records(earliest.since), earliest.code or code, going_on=True)
        return earliest, [row for _, actions in done for row in actions.rows]
    except JournalDamaged:
        if len(points) == 1:
            raise
    return rows_since(spec, journal, points[:-1], code)


def require_same_decisions(spec: Spec, journal: Journal, points: Sequence[Point], code: Code) -> None:
    """As far as the journal reaches back. Raises as `rows_since`, but not where the run failed: it did then, too."""
    with suppress(RunFailed):
        rows_since(spec, journal, points, code)


def _load(core: Core, point: Point, state: Json) -> None:
    try:
        core.state, core.strategy.state = from_json(state, (core.state, core.strategy.state))
    except Exception as error:
        if point.code is None or point.code.decides == this_code().decides:
            raise
        raise DecidesOtherwise(point.wakes, str(point.code), str(this_code())) from error


DIFFER = "the decisions made are not those of the run"


class Comparison:
    """A whole journal replayed, and held against what it says of itself.

    differing: a sentence for each wake, snapshot or end that does not fit. decisions: how many were made.
    codes: that wrote it, one after another. recorded: is told every record but wakes, which the observers see.
    """

    def __init__(
        self,
        core: Core,
        observers: Sequence[Observer] = (),
        recorded: Callable[[Record], None] = lambda record: None,
    ) -> None:
        self.core, self.lineage, self.observers, self.recorded = core, Lineage(), observers, recorded
        self.wakes = self.decisions = 0
        self.differing: list[str] = []
        self.codes: list[Code] = []
        self.ended: Ended | None = None
        self.failed: RunFailed | None = None

    def run(self, records: Iterable[Record]) -> None:
        """Up to the first wake to which other decisions led, or that this code cannot take."""
        for record in lasting(records):
            if isinstance(record, Started | Resumed):
                self.codes.append(record.code)
            if isinstance(record, Wake):
                self._wake(record)
                if self.differing:
                    return
                continue
            self.recorded(record)
            if isinstance(record, Snapshot) and not 0 <= self.core.state.wakes - record.wakes <= record.lag:
                self.differing.append(
                    f"snapshot {record.file} was taken after {record.wakes} wakes, not {self.core.state.wakes}"
                )
            elif isinstance(record, Ended | Resumed):
                self.ended = record if isinstance(record, Ended) else None
        if self.ended is not None and self.ended.decisions != self.core.state.decisions:
            self.differing.append(DIFFER)

    def _wake(self, wake: Wake) -> None:
        if wake.decisions not in ("", self.core.state.decisions):
            self.differing.append(f"wake {self.core.state.wakes}: {DIFFER}")
            return
        try:
            actions = self.core.handle(wake)
        except RunFailed as failed:
            self.failed = failed
            self._show(wake, NOTHING)
            return
        except Exception as error:  # a strategy that is told of work that it would have done otherwise
            self.differing.append(f"wake {self.core.state.wakes}: this code cannot go on from it ({error!r})")
            return
        self.wakes += 1
        self.decisions += len(actions.decided)
        self.lineage.answered(wake.events)
        self.lineage.note(assignment.work for assignment in actions.submit)
        self._show(wake, actions)

    def _show(self, wake: Wake, actions: Actions) -> None:
        for observer in self.observers:
            observer.seen(wake, actions)
