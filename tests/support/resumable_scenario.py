"""A run on the virtual pool that can be killed at any instant and resumed, and its outcome."""

from __future__ import annotations

import random
import resource
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.engine_interfaces import Observer, Values
from ripieno.orchestrator.engine.core.messages import (
    AGGREGATOR,
    PREPARE,
    WORKER,
    Actions,
    Assignment,
    DecisionRecord,
    EventBatch,
    Json,
    Row,
)
from ripieno.orchestrator.engine.journal.code_version import get_code_version
from ripieno.orchestrator.engine.journal.file_journal import FileJournal
from ripieno.orchestrator.engine.journal.reader import JournalReader, get_segment_path, list_segments
from ripieno.orchestrator.engine.journal.record_serialization import encode
from ripieno.orchestrator.engine.journal.records import Record, Resumed, Snapshot, Started
from ripieno.orchestrator.engine.journal.segment_file_format import SegmentReader, encode_frame
from ripieno.orchestrator.engine.journal.snapshots import Snapshots, to_json
from ripieno.orchestrator.engine.tensor_store.garbage_collection_roots import find_live_refs
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.tensor_store.persistent_store import MemoryFiles, PersistedValues
from ripieno.orchestrator.engine.worker_pools.executor_interface import Execute
from ripieno.orchestrator.engine.worker_pools.latency_models import Constant, Latency, ShiftedExponential
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults, VirtualPool
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.runs.lifecycle.engine_event_loop import Engine, reconcile
from ripieno.orchestrator.runs.replay.journal_replay import ReplayCheck, register_checksums, restore
from ripieno.trainers import fingerprint
from tests.support.invariant_checking_core import CheckedValues
from tests.support.toy_problems.toy_problem import Case, execute

RUN = "r-sweep"
WORKERS = 5
NO_FAULTS = Faults()
MANY_FAULTS = Faults(
    crash=0.03,
    back_s=1.5,
    lost=0.004,
    lost_after_s=4.0,
    duplicate=0.1,
    slow=0.1,
    joins=((4.0, "worker-7"),),
    leaves=((9.0, "worker-1"),),
)
SEGMENT_BYTES = 2_000
JOB_DELAY_BATCHES = 4
SNAPSHOT_EVERY = 9  # event batches
FREE_BYTES = 7  # bytes that a full disk still accepts

QUICK = {"aggregate": 0.01, "combine": 0.01, "evaluate": 0.05, "init": 0.1, PREPARE: 0.3}
PREPARATION: Mapping[str, Mapping[str, Json]] = {WORKER: {}, AGGREGATOR: {}}


class Killed(BaseException):
    """Simulates SIGKILL: the engine cannot catch it."""


class Outcome(NamedTuple):
    """The outcome that two equivalent runs must agree on."""

    weights: str
    state: Json
    decisions: Sequence[DecisionRecord]
    rows: Sequence[Row]
    decisions_hash: str
    failed: str


@dataclass(slots=True)
class Scenario:
    """The state that outlives an engine: its folder and, if it survives, the pool with its values."""

    folder: Path
    case: Case
    faults: Faults
    seed: int
    files: MemoryFiles = field(default_factory=MemoryFiles)
    kept: MemoryFiles = field(default_factory=MemoryFiles)
    values: MemoryValues | None = None
    pool: VirtualPool | None = None

    def core(self) -> Core:
        strategy, quorum = self.case.strategy(), self.case.quorum()
        return CheckedValues(strategy, quorum, seed=self.seed, patience_s=30.0, preparation=PREPARATION)

    def execute(self) -> Execute:
        assert self.values is not None
        return execute(self.case.kinds, self.values, self.seed)

    def replace_pool(self) -> None:
        """Replace the workers, losing the values that they held."""
        self.values = MemoryValues(PersistedValues(self.files), PersistedValues(self.kept))
        latency = Latency(
            ShiftedExponential(0.7),
            factors={3: 5.0},
            by_kind={kind: Constant(seconds) for kind, seconds in QUICK.items()},
        )
        self.pool = VirtualPool(
            WORKERS, self.execute(), seed=self.seed, latency=latency, faults=self.faults, slots=self.case.slots
        )


@dataclass(slots=True)
class CrashInjector:
    """Kills the engine at crash points. `crashes` lists (point, number of passes before the crash), in order.

    The points are "before append", "appended", "handled", "in snapshot", "in rotation" and "in resume". At "full for a
    record" and "full for a snapshot" the disk is full instead.
    """

    crashes: list[tuple[str, int]] = field(default_factory=list)
    passed: Counter[str] = field(default_factory=Counter)

    def crash_point(self, point_name: str) -> None:
        if self._is_due(point_name):
            raise Killed

    @contextmanager
    def full(self, point_name: str, limit_bytes: int) -> Iterator[None]:
        """If this point is due, limit the size of files inside the context."""
        if not self._is_due(point_name):
            yield
            return
        before = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.setrlimit(resource.RLIMIT_FSIZE, (limit_bytes, before[1]))
        try:
            yield
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, before)

    def _is_due(self, point_name: str) -> bool:
        self.passed[point_name] += 1
        if not self.crashes or self.crashes[0][0] != point_name:
            return False
        _, more = self.crashes[0]
        self.crashes[0] = (point_name, more - 1)
        if more:
            return False
        del self.crashes[0]
        return True


class CrashingJournal(FileJournal):
    """The real journal with crash points."""

    def __init__(self, folder: Path, injector: CrashInjector) -> None:
        self._injector = injector
        super().__init__(folder, RUN, segment_bytes=SEGMENT_BYTES)

    def append(self, record: Record) -> None:
        if isinstance(record, EventBatch):
            self._injector.crash_point("before append")
        if isinstance(record, Snapshot):
            self._injector.crash_point("in snapshot")  # the snapshot's file exists, but its record does not
        self.settle()
        begins_one = self._segment.size_bytes >= SEGMENT_BYTES
        with self._injector.full("full for a record", FREE_BYTES + (0 if begins_one else self._segment.size_bytes)):
            super().append(record)
        if isinstance(record, EventBatch):
            self._injector.crash_point("appended")

    def settle(self) -> None:
        """Wait for the compression thread, so that a simulated full disk does not affect it."""
        self._compressor.join()

    def _rotate(self) -> None:
        self._injector.crash_point("in rotation")
        super()._rotate()
        self._injector.crash_point("in rotation")


class CrashingPool:
    """The real pool, with a crash point before work is handed over."""

    def __init__(self, pool: VirtualPool, injector: CrashInjector) -> None:
        self._pool, self._injector = pool, injector
        self.wait, self.reconcile = pool.wait, pool.reconcile
        self.interrupt, self.close = pool.interrupt, pool.close

    def cancel(self, work_ids: Sequence[int]) -> None:
        self._injector.crash_point("handled")
        self._pool.cancel(work_ids)

    def submit(self, assignments: Sequence[Assignment]) -> None:
        self._pool.submit(assignments)


class CrashingSnapshots(Snapshots):
    def __init__(self, folder: Path, injector: CrashInjector, journal: CrashingJournal) -> None:
        super().__init__(folder)
        self._injector, self._journal = injector, journal

    def save(self, entries: int, state: Json, *stored: Mapping) -> Snapshot:
        self._injector.crash_point("in snapshot")  # the values are saved, but the state is not
        self._journal.settle()
        with self._injector.full("full for a snapshot", FREE_BYTES):
            return super().save(entries, state, *stored)


class SlowJob(Future[Any]):
    """A background job that runs only after a few event batches, when the state has changed the most."""

    def __init__(self, injector: CrashInjector, job: Callable[[], Any]) -> None:
        super().__init__()
        self._injector, self._job, self._batches_left = injector, job, JOB_DELAY_BATCHES

    def done(self) -> bool:
        self._batches_left -= 1
        return self._batches_left < 0

    def result(self, timeout: float | None = None) -> Any:
        self._injector.crash_point("in snapshot")
        return self._job()


class DecisionRecorder:
    """An observer that records the core's decisions and metric rows."""

    def __init__(self) -> None:
        self.decided: list[DecisionRecord] = []
        self.rows: list[Row] = []

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        self.decided.extend(actions.decided)
        self.rows.extend(actions.rows)


@dataclass(slots=True)
class SnapshotSchedule:
    """A snapshot schedule by event batches, the only clock that is equal in every run."""

    core: Core
    last: int = 0

    def __call__(self, batch: EventBatch) -> bool:
        due = self.core.state.batches_handled - self.last >= SNAPSHOT_EVERY
        self.last = self.core.state.batches_handled if due else self.last
        return due


def create_engine(scenario: Scenario, injector: CrashInjector, observers: Sequence[Observer]) -> Engine:
    """Create an engine that starts or resumes the run in the scenario's folder."""
    snapshots_folder = scenario.folder / "snapshots"
    snapshots_folder.mkdir(parents=True, exist_ok=True)
    journal = CrashingJournal(scenario.folder / "journal", injector)
    try:
        snapshots = CrashingSnapshots(snapshots_folder, injector, journal)
        core = scenario.core()
        if not journal.position:
            journal.append(Started(RUN, None, "", "", None, scenario.seed, ""))
        else:
            injector.crash_point("in resume")
            point = next(iter(snapshots.points(journal)))
            assert scenario.values is not None
            assert scenario.pool is not None
            scenario.values.register_checksums(point.checksums)
            lineage = restore(
                core, register_checksums(journal.records(point.since), scenario.values), point, get_code_version()
            )
            injector.crash_point("in resume")
            lineage.rebuild(find_live_refs(core), scenario.values, scenario.execute())
            journal.append(Resumed(journal.fence, None, ""))
            reconcile(core, scenario.pool)
            injector.crash_point("in resume")
        if scenario.pool is None:
            scenario.replace_pool()
        assert scenario.values is not None
        assert scenario.pool is not None
        return Engine(
            core,
            CrashingPool(scenario.pool, injector),
            journal,
            scenario.values,
            snapshots,
            SnapshotSchedule(core),
            observers,
            background=partial(SlowJob, injector),
        )
    except BaseException:
        journal.close()
        raise


def run_to_end(
    scenario: Scenario,
    injector: CrashInjector,
    *,
    survives: bool,
    torn: random.Random | None,
    observers: Sequence[Observer] = (),
    between: Callable[[], None] = lambda: None,
) -> tuple[int, str]:
    """Run and resume until the run ends. Return the number of kills and the hash of the final weights.

    With `survives`, the pool outlives each engine. With `torn`, each kill also leaves a torn write in the journal.
    `between` is called after each kill.
    """
    kills = 0
    while True:
        engine: Engine | None = None
        try:
            engine = create_engine(scenario, injector, observers)
            engine.run()
            return kills, hash_weights(engine.core, engine.values)
        except RunFailed:
            return kills, ""
        except Killed, OSError:  # OSError is a full disk, which has space again on resume
            kills += 1
        finally:
            if engine is not None:
                engine.journal.close()
        if torn is not None:
            append_torn_record(scenario.folder / "journal", torn)
        between()
        if not survives:
            scenario.replace_pool()


def append_torn_record(folder: Path, draw: random.Random) -> None:
    """Append a random prefix of a record to the newest segment."""
    newest = get_segment_path(folder, list_segments(folder)[-1])
    reader = SegmentReader(newest, newest.read_bytes())
    for _ in reader:
        pass
    frame, _ = encode_frame(encode(EventBatch(1e9, ())), reader.seal)
    with newest.open("ab") as file:
        file.write(frame[: draw.randrange(1, len(frame))])


def hash_weights(core: Core, values: Values) -> str:
    model = core.strategy.model
    return fingerprint(values.get(model.weights)) if model is not None else ""


def replay_outcome(scenario: Scenario, observers: Sequence[Observer] = ()) -> Outcome:
    """Replay the scenario's journal, recompute the weights and return the outcome. `observers` see the whole run."""
    recorder = DecisionRecorder()
    core = scenario.core()
    comparison = ReplayCheck(core, [recorder, *observers])
    values = MemoryValues(kept=PersistedValues(scenario.kept))
    comparison.run(register_checksums(JournalReader(scenario.folder / "journal", RUN).records(), values))
    assert comparison.differing == []
    model = core.strategy.model
    weights = ""
    if comparison.failed is None and model is not None:
        comparison.lineage.rebuild([model.weights], values, execute(scenario.case.kinds, values, scenario.seed))
        weights = hash_weights(core, values)
    failed = comparison.failed.reason if comparison.failed else ""
    return Outcome(weights, to_json(core.strategy.state), recorder.decided, recorder.rows, core.state.decisions, failed)
