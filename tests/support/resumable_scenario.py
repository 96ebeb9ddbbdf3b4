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

from ripieno.orchestrator.core import Core
from ripieno.orchestrator.core.interfaces import Observer, Values
from ripieno.orchestrator.core.records import (
    AGGREGATOR,
    PREPARE,
    WORKER,
    Actions,
    Assignment,
    DecisionRecord,
    EventBatch,
    Json,
    Ref,
    Row,
)
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.journal.code_version import get_code_version
from ripieno.orchestrator.journal.codec import encode
from ripieno.orchestrator.journal.file import FileJournal
from ripieno.orchestrator.journal.reader import JournalReader, get_segment_path, list_segments
from ripieno.orchestrator.journal.records import Record, Resumed, Snapshot, Started
from ripieno.orchestrator.journal.segment_format import SegmentReader, encode_frame
from ripieno.orchestrator.journal.snapshots import Snapshots, to_json
from ripieno.orchestrator.pools.executor_interface import Execute
from ripieno.orchestrator.pools.latency_models import Constant, Latency, ShiftedExponential
from ripieno.orchestrator.pools.simulated_pool import Faults, VirtualPool
from ripieno.orchestrator.replay.journal_replay import ReplayCheck, register_checksums, restore
from ripieno.orchestrator.running.engine import Engine, reconcile
from ripieno.orchestrator.values.garbage_collection_roots import find_live_refs
from ripieno.orchestrator.values.memory_store import MemoryValues
from ripieno.orchestrator.values.persistent_store import MemoryFiles, PersistedValues
from ripieno.trainers import fingerprint
from tests.support.invariant_checking_core import CheckedValues
from tests.support.toy_problems.toy_problem import Case, execute

RUN = "r-sweep"
WORKERS = 5
CALM = Faults()
STORM = Faults(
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
JOB_WAKES = 4
SNAPSHOT_EVERY = 9  # event batches
ROOM_BYTES = 7  # bytes that a full disk still accepts

QUICK = {"aggregate": 0.01, "combine": 0.01, "evaluate": 0.05, "init": 0.1, PREPARE: 0.3}
PREPARATION: Mapping[str, Mapping[str, Json]] = {WORKER: {}, AGGREGATOR: {}}


class Killed(BaseException):
    """Simulates SIGKILL: the engine cannot catch it."""


class End(NamedTuple):
    """The outcome that two equivalent runs must agree on."""

    weights: str
    state: Json
    decisions: Sequence[DecisionRecord]
    rows: Sequence[Row]
    decisions_hash: str
    failed: str


@dataclass(slots=True)
class World:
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

    def fresh_pool(self) -> None:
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
class Knife:
    """Kills the engine at crash points. `crashes` lists (point, number of passes before the crash), in order.

    The points are "before append", "appended", "handled", "in snapshot", "in rotation" and "in resume". At "full for a
    record" and "full for a snapshot" the disk is full instead.
    """

    cuts: list[tuple[str, int]] = field(default_factory=list)
    passed: Counter[str] = field(default_factory=Counter)

    def here(self, instant: str) -> None:
        if self._due(instant):
            raise Killed

    @contextmanager
    def full(self, instant: str, room_bytes: int) -> Iterator[None]:
        """If this point is due, limit the size of files inside the context."""
        if not self._due(instant):
            yield
            return
        before = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.setrlimit(resource.RLIMIT_FSIZE, (room_bytes, before[1]))
        try:
            yield
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, before)

    def _due(self, instant: str) -> bool:
        self.passed[instant] += 1
        if not self.cuts or self.cuts[0][0] != instant:
            return False
        _, more = self.cuts[0]
        self.cuts[0] = (instant, more - 1)
        if more:
            return False
        del self.cuts[0]
        return True


class SharpJournal(FileJournal):
    """The real journal with crash points."""

    def __init__(self, folder: Path, knife: Knife) -> None:
        self._knife = knife
        super().__init__(folder, RUN, segment_bytes=SEGMENT_BYTES)

    def append(self, record: Record) -> None:
        if isinstance(record, EventBatch):
            self._knife.here("before append")
        if isinstance(record, Snapshot):
            self._knife.here("in snapshot")  # the snapshot's file exists, but its record does not
        self.settle()
        begins_one = self._segment.size_bytes >= SEGMENT_BYTES
        with self._knife.full("full for a record", ROOM_BYTES + (0 if begins_one else self._segment.size_bytes)):
            super().append(record)
        if isinstance(record, EventBatch):
            self._knife.here("appended")

    def settle(self) -> None:
        """Wait for the compression thread, so that a simulated full disk does not affect it."""
        self._compressor.join()

    def _rotate(self) -> None:
        self._knife.here("in rotation")
        super()._rotate()
        self._knife.here("in rotation")


class SharpPool:
    """The real pool, with a crash point before work is handed over."""

    def __init__(self, pool: VirtualPool, knife: Knife) -> None:
        self._pool, self._knife = pool, knife
        self.wait, self.reconcile = pool.wait, pool.reconcile
        self.interrupt, self.close = pool.interrupt, pool.close

    def cancel(self, work_ids: Sequence[int]) -> None:
        self._knife.here("handled")
        self._pool.cancel(work_ids)

    def submit(self, assignments: Sequence[Assignment]) -> None:
        self._pool.submit(assignments)


class SharpSnapshots(Snapshots):
    def __init__(self, folder: Path, knife: Knife, journal: SharpJournal) -> None:
        super().__init__(folder)
        self._knife, self._journal = knife, journal

    def save(self, wakes: int, state: Json, checksums: Mapping[Ref, str] | None = None) -> Snapshot:
        self._knife.here("in snapshot")  # the values are saved, but the state is not
        self._journal.settle()
        with self._knife.full("full for a snapshot", ROOM_BYTES):
            return super().save(wakes, state, checksums or {})


class SlowJob(Future[Any]):
    """A background job that runs only after a few event batches, when the state has changed the most."""

    def __init__(self, knife: Knife, job: Callable[[], Any]) -> None:
        super().__init__()
        self._knife, self._job, self._wakes_left = knife, job, JOB_WAKES

    def done(self) -> bool:
        self._wakes_left -= 1
        return self._wakes_left < 0

    def result(self, timeout: float | None = None) -> Any:
        self._knife.here("in snapshot")
        return self._job()


class Notebook:
    """An observer that records the core's decisions and metric rows."""

    def __init__(self) -> None:
        self.decided: list[DecisionRecord] = []
        self.rows: list[Row] = []

    def seen(self, wake: EventBatch, actions: Actions) -> None:
        self.decided.extend(actions.decided)
        self.rows.extend(actions.rows)


@dataclass(slots=True)
class EveryFewWakes:
    """A snapshot schedule by event batches, the only clock that is equal in every run."""

    core: Core
    last: int = 0

    def __call__(self, wake: EventBatch) -> bool:
        due = self.core.state.wakes - self.last >= SNAPSHOT_EVERY
        self.last = self.core.state.wakes if due else self.last
        return due


def engine_of(world: World, knife: Knife, observers: Sequence[Observer]) -> Engine:
    """Create an engine that starts or resumes the run in the scenario's folder."""
    snapshots_folder = world.folder / "snapshots"
    snapshots_folder.mkdir(parents=True, exist_ok=True)
    journal = SharpJournal(world.folder / "journal", knife)
    try:
        snapshots = SharpSnapshots(snapshots_folder, knife, journal)
        core = world.core()
        if not journal.position:
            journal.append(Started(RUN, None, "", "", None, world.seed, ""))
        else:
            knife.here("in resume")
            point = next(iter(snapshots.points(journal)))
            assert world.values is not None
            assert world.pool is not None
            world.values.vouch(point.checksums)
            lineage = restore(
                core, register_checksums(journal.records(point.since), world.values), point, get_code_version()
            )
            knife.here("in resume")
            lineage.rebuild(find_live_refs(core), world.values, world.execute())
            journal.append(Resumed(journal.fence, None, ""))
            reconcile(core, world.pool)
            knife.here("in resume")
        if world.pool is None:
            world.fresh_pool()
        assert world.values is not None
        assert world.pool is not None
        return Engine(
            core,
            SharpPool(world.pool, knife),
            journal,
            world.values,
            snapshots,
            EveryFewWakes(core),
            observers,
            background=partial(SlowJob, knife),
        )
    except BaseException:
        journal.close()
        raise


def run_to_end(
    world: World,
    knife: Knife,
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
            engine = engine_of(world, knife, observers)
            engine.run()
            return kills, weights_of(engine.core, engine.values)
        except RunFailed:
            return kills, ""
        except (Killed, OSError):  # OSError is a full disk, which has space again on resume
            kills += 1
        finally:
            if engine is not None:
                engine.journal.close()
        if torn is not None:
            tear(world.folder / "journal", torn)
        between()
        if not survives:
            world.fresh_pool()


def tear(folder: Path, draw: random.Random) -> None:
    """Append a random prefix of a record to the newest segment."""
    newest = get_segment_path(folder, list_segments(folder)[-1])
    reader = SegmentReader(newest, newest.read_bytes())
    for _ in reader:
        pass
    frame, _ = encode_frame(encode(EventBatch(1e9, ())), reader.seal)
    with newest.open("ab") as file:
        file.write(frame[: draw.randrange(1, len(frame))])


def weights_of(core: Core, values: Values) -> str:
    model = core.strategy.model
    return fingerprint(values.get(model.weights)) if model is not None else ""


def end_of(world: World, observers: Sequence[Observer] = ()) -> End:
    """Replay the scenario's journal, recompute the weights and return the outcome. `observers` see the whole run."""
    notebook = Notebook()
    core = world.core()
    comparison = ReplayCheck(core, [notebook, *observers])
    values = MemoryValues(kept=PersistedValues(world.kept))
    comparison.run(register_checksums(JournalReader(world.folder / "journal", RUN).records(), values))
    assert comparison.differing == []
    model = core.strategy.model
    weights = ""
    if comparison.failed is None and model is not None:
        comparison.lineage.rebuild([model.weights], values, execute(world.case.kinds, values, world.seed))
        weights = weights_of(core, values)
    failed = comparison.failed.reason if comparison.failed else ""
    return End(weights, to_json(core.strategy.state), notebook.decided, notebook.rows, core.state.decisions, failed)
