"""Seeded faults on the virtual pool, and the invariants that must survive them."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import pytest

from ripieno.orchestrator.engine.core.engine_interfaces import Observer
from ripieno.orchestrator.engine.core.messages import Actions, Cause, EventBatch, Left, Result
from ripieno.orchestrator.engine.journal.file_journal import FileJournal
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.journal.records import Record
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults
from ripieno.orchestrator.errors import JournalHeld
from ripieno.orchestrator.records.statistics.run_statistics import Summary
from ripieno.orchestrator.records.summary.run_outcome_types import Faults as Reported
from tests.support.failing_mlflow_writers import start_failing_trackers
from tests.support.faults import Fault
from tests.support.resumable_scenario import RUN, CrashInjector, Scenario, replay_outcome, run_to_end
from tests.support.toy_problems.registry import CASES

POOL_FAULTS = (
    Fault.CRASH,
    Fault.HANG,
    Fault.SLOW,
    Fault.LOST_REPLY,
    Fault.DUPLICATE_REPLY,
    Fault.JOIN,
    Fault.LEAVE,
    Fault.AGGREGATOR_LOST,
    Fault.NON_FINITE_FROM_ONE,
)
ENGINE_FAULTS = (Fault.DRIVER_KILLED, Fault.SECOND_DRIVER, Fault.DISK_FULL, Fault.TORN_WRITE)
MLFLOW_FAULTS = (
    Fault.MLFLOW_ABSENT,
    Fault.MLFLOW_HANGING,
    Fault.MLFLOW_FAILING,
    Fault.MLFLOW_SLOW,
    Fault.MLFLOW_BACK,
)
MAX_EVENT_BATCHES = 3_000  # over all engines of a run; a fault-free run needs a tenth
KILLS = ("before append", "appended", "handled", "in snapshot", "in rotation")
FULL = ("full for a record", "full for a snapshot")


class Schedule(NamedTuple):
    """The faults of one run. `survives` is True if the pool outlives its engine."""

    seed: int
    case: str
    faults: frozenset[Fault]
    pool: Faults
    survives: bool


def draw_schedule(seed: int) -> Schedule:
    """Draw one to four pool faults and one or two engine faults.

    One run in three also has an MLflow fault, and in one run in twenty every result is NaN.
    """
    draw = random.Random(f"chaos {seed}")
    case = list(CASES)[seed % len(CASES)]
    selected = {*draw.sample(POOL_FAULTS, draw.randint(1, 4)), *draw.sample(ENGINE_FAULTS, draw.randint(1, 2))}
    if draw.random() < 1 / 3:
        selected.add(draw.choice(MLFLOW_FAULTS))
    if draw.random() < 1 / 20:
        selected = selected - {Fault.NON_FINITE_FROM_ONE} | {Fault.NON_FINITE_FROM_ALL}
    return Schedule(seed, case, frozenset(selected), draw_pool_faults(selected, draw), draw.random() < 0.5)


def draw_pool_faults(selected: set[Fault], draw: random.Random) -> Faults:
    """Draw fault probabilities that let most runs finish."""
    faults = Faults(back_s=draw.uniform(0.5, 3.0), lost_after_s=draw.uniform(2.0, 6.0))
    probabilities = {
        Fault.CRASH: ("crash", 0.01, 0.05),
        Fault.HANG: ("hang", 0.002, 0.01),
        Fault.SLOW: ("slow", 0.05, 0.2),
        Fault.LOST_REPLY: ("lost", 0.002, 0.006),
        Fault.DUPLICATE_REPLY: ("duplicate", 0.05, 0.3),
        Fault.AGGREGATOR_LOST: ("aggregator_crash", 0.02, 0.08),
        Fault.NON_FINITE_FROM_ONE: ("non_finite", 0.05, 0.3),
    }
    drawn = {name: draw.uniform(low, high) for fault, (name, low, high) in probabilities.items() if fault in selected}
    faults = replace(faults, **drawn)  # type: ignore[arg-type]  # all of these are probabilities
    if Fault.NON_FINITE_FROM_ONE in selected:
        faults = replace(faults, non_finite_workers=("worker-2",))
    if Fault.NON_FINITE_FROM_ALL in selected:
        faults = replace(faults, non_finite=1.0)
    if Fault.JOIN in selected:
        faults = replace(
            faults, joins=[(draw.uniform(1.0, 10.0), f"worker-{7 + n}") for n in range(draw.choice([1, 2]))]
        )
    if Fault.LEAVE in selected:
        faults = replace(faults, leaves=[(draw.uniform(2.0, 12.0), f"worker-{n}") for n in range(draw.choice([1, 2]))])
    return faults


def draw_crashes(schedule: Schedule, passed: Mapping[str, int]) -> list[tuple[str, int]]:
    """Draw crash points early enough for all to occur. `passed` counts the passes of each in a fault-free engine."""
    draw = random.Random(f"cuts {schedule.seed}")
    kills = draw.randint(1, 3) if schedule.faults & {Fault.DRIVER_KILLED, Fault.TORN_WRITE} else 0
    instants = [draw.choice(KILLS) for _ in range(kills)]
    if Fault.DISK_FULL in schedule.faults:
        instants.insert(draw.randint(0, kills), draw.choice(FULL))
    share = len(instants) + 1
    return [(instant, 2 + draw.randrange(max(1, passed[instant] // share - 2))) for instant in instants]


class ChaosResult(NamedTuple):
    """A run's number of kills, and the reason why it failed or ""."""

    kills: int
    failed: str


def run_schedule(schedule: Schedule, folder: Path) -> ChaosResult:
    """Run the schedule with and without its engine faults, and compare the two runs."""
    baseline, counting = _make_scenario(schedule, folder / "calm"), CrashInjector()
    _, weights = run_to_end(baseline, counting, survives=True, torn=None, observers=[RunawayCheck()])
    expected = replay_outcome(baseline)
    assert expected.weights == weights

    scenario = _make_scenario(schedule, folder / "struck")
    draw = random.Random(f"torn {schedule.seed}")
    journaled: list[list[Record]] = []

    def died() -> None:
        journaled.append(list(JournalReader(scenario.folder / "journal", RUN).records()))
        if Fault.TORN_WRITE in schedule.faults and draw.random() < 0.5:
            truncate_snapshot(scenario.folder / "snapshots", draw)

    torn = draw if Fault.TORN_WRITE in schedule.faults else None
    injector = CrashInjector(draw_crashes(schedule, counting.passed))
    with start_failing_trackers(schedule.faults & set(MLFLOW_FAULTS), folder) as tracking:
        observers: list[Observer] = [RunawayCheck(), *tracking]
        if Fault.SECOND_DRIVER in schedule.faults:
            observers.append(SecondEngine(scenario.folder / "journal"))
        kills, weights = run_to_end(
            scenario, injector, survives=schedule.survives, torn=torn, observers=observers, between=died
        )
    records = list(JournalReader(scenario.folder / "journal", RUN).records())
    for before in journaled:
        assert records[: len(before)] == before, "a journaled record is lost"
    summary = Summary()
    end = replay_outcome(scenario, [summary])
    require_counted(records, summary.faults)
    assert weights == end.weights, "the run and the replay of its journal differ"
    if schedule.survives:
        assert end == expected, "the resumed run is not the uninterrupted one"
    return ChaosResult(kills, end.failed)


def require_counted(records: Sequence[Record], reported: Reported) -> None:
    """Assert that the run's summary counts every journaled fault once."""
    events = [event for record in records if isinstance(record, EventBatch) for event in record.events]
    first: dict[tuple[int, int], Result] = {}
    repeats = 0
    for event in events:
        if isinstance(event, Result):
            repeats += (event.work_id, event.attempt) in first
            first.setdefault((event.work_id, event.attempt), event)
    failures = Counter(result.failure.cause for result in first.values() if result.failure is not None)
    del failures[Cause.CANCELLED]  # canceled late work is not a failure
    left = [event for event in events if isinstance(event, Left) and event.worker.startswith("worker")]
    assert (reported.failures, reported.repeats) == (failures, repeats)
    assert reported.left == sum(event.cause is not Cause.PREEMPTED for event in left)


class RunawayCheck:
    """An observer that fails the test if the run does not end."""

    def __init__(self) -> None:
        self.left = MAX_EVENT_BATCHES

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        self.left -= 1
        assert self.left, f"not done after {MAX_EVENT_BATCHES:,} wakes"


class SecondEngine:
    """An observer that repeatedly tries to open the run's journal as a second engine."""

    def __init__(self, journal: Path) -> None:
        self.journal, self.refusals = journal, 0

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        if actions.closed:
            with pytest.raises(JournalHeld):
                FileJournal(self.journal, RUN)
            self.refusals += 1


def truncate_snapshot(folder: Path, draw: random.Random) -> None:
    """Truncate the newest snapshot, as a disk that ignores fsync might."""
    files: Sequence[Path] = sorted(folder.glob("snapshot-*.json"))
    if files:
        data = files[-1].read_bytes()
        files[-1].write_bytes(data[: draw.randrange(len(data))])


def _make_scenario(schedule: Schedule, folder: Path) -> Scenario:
    folder.mkdir(parents=True)
    return Scenario(folder, CASES[schedule.case], schedule.pool, seed=schedule.seed)
