"""Seeded faults of controllers, their database, cluster and engines, mixed with user requests."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from random import Random
from typing import NamedTuple

from msgspec import structs
from sqlalchemy import Connection

from ripieno.orchestrator.client.run_status import DesiredState, Status
from ripieno.orchestrator.controller.account_limits import Limits
from ripieno.orchestrator.controller.database import QueueUnusable
from ripieno.orchestrator.controller.engine_processes import EngineExit, Process
from ripieno.orchestrator.controller.heartbeats import Heartbeats
from ripieno.orchestrator.controller.node_pools import get_resource_kind
from ripieno.orchestrator.controller.queue import Entry, Queue
from ripieno.orchestrator.controller.reconciliation import Controller
from ripieno.orchestrator.controller.scheduling_log import DecisionLog
from ripieno.orchestrator.scheduling import POLICIES
from tests.support.virtual_engines import Virtual

RUNS = 10
STORM = 80  # reconciliations with faults
CALM = 400  # reconciliations without faults, after which all runs must have ended
CALM_S = 60.0
USERS = ("ann", "ben", "eve")
NOT_YET = EngineExit("", "")


class Killed(BaseException):
    """The controller's process was killed."""


class Line(Queue):
    """One controller's connection to the queue.

    It calls `inject` before and after each transaction, and `observe` with the entries that it reads.
    """

    def __init__(self, queue: Queue, instant: Callable[[], None], seen: Callable[[Sequence[Entry]], None]) -> None:
        self.engine, self.state, self.folder = queue.engine, queue.state, queue.folder
        self._queue, self._instant, self._seen = queue, instant, seen

    def open(self) -> Sequence[Entry]:
        self._instant()
        here = self._queue.open()
        self._seen(here)
        self._instant()
        return here

    @contextmanager
    def transaction(self) -> Iterator[Connection]:
        self._instant()
        with super().transaction() as connection:
            yield connection
        self._instant()


class Began(NamedTuple):
    """A started engine, and the number of scheduling decisions at that time."""

    entry: Entry
    decisions: int


class World(Virtual):
    """A cluster with changing capacity, engines that progress, die or finish, three users and successive controllers.

    Invariants are asserted wherever they could break.
    """

    def __init__(self, queue: Queue, seed: int) -> None:
        super().__init__()
        self._random = random = Random(f"controllers {seed}")
        with queue.transaction() as connection:
            for table in ("runs", "decisions"):  # left by the previous simulation
                connection.exec_driver_sql(f"delete from {table}")
        self._queue, self._now_s, self._stormy, self._told_why = queue, 0.0, True, False
        self._most = {"CPU": random.randint(3, 12), "GPU H100": random.randint(1, 6), "GPU A100": random.randint(1, 6)}
        self._capacity = dict(self._most)
        self._allowed = dict(self._most)  # the capacity when the current runs were started
        self._policy = POLICIES[list(POLICIES)[seed % len(POLICIES)]]()
        self._shares = random.choice([{}, {"ann": 3.0}])
        self._quotas = random.choice([{}, {"ann": 3, "ben": 5}])
        self._coming = [self._drawn(f"r-{number}") for number in range(RUNS)]
        self._entries = {entry.run: entry for entry in self._coming}
        self._needs_s = {run: random.expovariate(1 / 1000) for run in self._entries}
        self._fates = {run: random.choice(["done", "done", "done", "failed"]) for run in self._entries}
        self._submitted, self._over = set[str](), set[str]()
        self._wishes = dict.fromkeys(self._entries, DesiredState.RUN)
        self._away = 0  # remaining injection points at which the database is down
        self._began: list[Began] = []
        self._part: dict[str, str] = {}  # node pool by run
        self._takes_over()

    def _drawn(self, run: str) -> Entry:
        random = self._random
        kind, least = random.choice(["CPU", "CPU", "GPU", "GPU H100"]), random.choice([1, 1, 2])
        base = float(kind == "CPU" and random.random() < 0.5)
        most = max(count for part, count in self._most.items() if part.startswith(kind))
        return Entry(
            run=run,
            spec={"task": run},
            cwd="",
            folder="",
            kind=kind,
            base=base,
            each=min(random.choice([0.5, 1.0, 1.0, 2.0]), (most - base) / least),
            least=least,
            most=least + random.choice([0, 0, 2, 5]),
            cpus_each=float(kind != "CPU"),
            submitted_s=0.0,
            account=random.choice(USERS),
            priority=random.choice([0, 0, 0, 1, -1]),
            preemptible=random.random() < 0.9,
            retries=random.choice([0, 2, 2, 5]),
        )

    def survive(self) -> None:
        """Simulate a phase with faults and then one without, and check the final state."""
        for _ in range(STORM):
            self._look(self._random.choice([0.5, 0.5, 2.0, 10.0, 60.0, 200.0]))
        self._stormy, self._away = False, 0
        for kind, most in self._most.items():
            self._resize(kind, most)
        while self._coming:
            self._submit()
        for run, wish in self._wishes.items():
            if wish is DesiredState.PAUSE:
                self._wish(run, DesiredState.RUN)
        for _ in range(CALM):
            if not self._queue.open():
                break
            self._look(CALM_S)
        assert not self._queue.open(), f"somebody waits for ever: {self._queue.open()}"
        assert not self.at_it, "an engine goes on that nobody looks after"
        for run, wish in self._wishes.items():
            self._require_ended(self._queue.get(run), wish)
        self._require_decided()

    def _look(self, after_s: float) -> None:
        """Advance the time and the engines, and let the controller reconcile."""
        self._now_s += after_s
        for run in list(self.at_it):
            self._goes_on(run, after_s)
        self.away_why = "its head is gone" if self._stormy and self._random.random() < 0.1 else ""
        there = dict(self._capacity)
        try:
            self._controller.reconcile(self._now_s)
        except Killed:
            self._takes_over()
        except QueueUnusable:
            if self._random.random() < 0.5:  # leadership was lost too
                self._takes_over()
        else:
            self._told_why = not self._stormy
            for part, count in self._capacity.items():
                used = sum(self._used(run) for run in self.at_it if self._part[run] == part)
                if used <= count == there[part]:
                    self._allowed[part] = count

    def _takes_over(self) -> None:
        """Replace the controller with a new one."""
        self._beats = Heartbeats(lambda: self._now_s)
        self._controller = Controller(
            Line(self._queue, self._instant, self._require_order),
            self,
            self._beats,
            self._capacity,
            self._policy,
            Limits(self._shares, self._quotas),
        )

    def _instant(self) -> None:
        """Inject a fault or a user request at random. Called between any two steps of a controller."""
        if self._away:
            self._away -= 1
            raise QueueUnusable("virtual", "it is away")
        if not self._stormy:
            return
        chance = self._random.random()
        if chance < 0.01:
            raise Killed
        if chance < 0.015:
            self._away = self._random.randint(1, 10)
        elif chance < 0.13:
            self._somebody_asks()
        elif chance < 0.14:
            kind = self._random.choice(list(self._most))
            self._resize(kind, self._random.randint(0, self._most[kind]))

    def _resize(self, kind: str, there: int) -> None:
        """Change the capacity of a node pool."""
        self._capacity[kind] = there
        self._allowed[kind] = max(self._allowed[kind], there)

    def _somebody_asks(self) -> None:
        known = sorted(self._submitted)
        match self._random.randrange(5):
            case 0 | 1 if self._coming:
                self._submit()
            case 2 | 3 if known:
                self._wish(self._random.choice(known), self._random.choice([*DesiredState, DesiredState.RUN]))
            case 4 if known:
                self._queue.change(self._random.choice(known), priority=self._random.randint(-1, 1))

    def _submit(self) -> None:
        entry = self._coming.pop()
        self._queue.add(structs.replace(entry, submitted_s=self._now_s, since_s=self._now_s))
        self._submitted.add(entry.run)

    def _wish(self, run: str, wish: DesiredState) -> None:
        if wish is DesiredState.RUN and self._queue.get(run).status is not Status.DONE:
            self._over.discard(run)
        self._queue.set_desired_state(run, wish, self._now_s)
        self._wishes[run] = wish

    def start(self, entry: Entry) -> Process:
        self._instant()
        if self._stormy and entry.run not in self.at_it and self._random.random() < 0.02:
            raise OSError("no memory for another process")
        process = super().start(entry)
        self._part[entry.run] = entry.part
        with self._queue.transaction() as connection:
            decisions = connection.exec_driver_sql("select coalesce(max(number), 0) from decisions").scalar_one()
        self._began.append(Began(entry, decisions))
        self._require_room(entry.run)
        self._instant()
        return process

    def stop(self, entry: Entry) -> None:
        self._instant()
        if entry.run not in self.at_it:
            return
        if entry.run in self.told and self._random.random() < 0.5:
            self.ended(entry.run, "")  # a second signal ends it at once
        else:
            super().stop(entry)

    def _goes_on(self, run: str, for_s: float) -> None:
        self.done[run] += for_s * self.workers[run] ** 0.8
        if self.done[run] >= self._needs_s[run]:
            self.ended(run, self._fates[run])
        elif run in self.told and self._random.random() < 0.7:
            self.ended(run, "interrupted")
        elif self._stormy and self._random.random() < 0.03:
            self.ended(run, self._random.choice(["", "", "interrupted"]))
        elif self._random.random() < 0.7:  # otherwise its heartbeat is late
            had = self.workers[run]
            self.beat(run, self._beats)
            if self.workers[run] > had:
                self._require_room(run)

    def _used(self, run: str) -> int:
        return self._entries[run].size(self.workers[run])

    def _require_room(self, run: str) -> None:
        """Assert that capacity and quota suffice for a run that has just grown."""
        mine, part = self._entries[run], self._part[run]
        used = sum(self._used(other) for other in self.at_it if self._part[other] == part)
        assert used <= self._allowed[part], f"{used} of {part} are used, and there are {self._capacity}"
        if mine.account in self._quotas:
            alike = (other for other in self.at_it if get_resource_kind(self._part[other]) == get_resource_kind(part))
            has = sum(self._used(other) for other in alike if self._entries[other].account == mine.account)
            assert has <= self._quotas[mine.account], f"{mine.account} has {has}, and may have {self._quotas}"

    def _require_order(self, seen: Sequence[Entry]) -> None:
        """Assert the invariants that hold at all times."""
        here = {entry.run: entry for entry in seen}
        assert not self._over & here.keys(), "what was over is not"
        self._over = self._submitted - here.keys()
        for run in self.at_it:
            assert run in here, f"{run} goes on though it is over"
            assert here[run].status in (Status.RUNNING, Status.STOPPING), f"{here[run]} goes on"
        if self._told_why:
            assert all(entry.why for entry in seen if entry.status is Status.WAITING), here

    def _require_ended(self, entry: Entry, wish: DesiredState) -> None:
        """Assert that the final status matches the engine's outcome or the user's request."""
        if entry.status is Status.CANCELLED:
            assert wish is DesiredState.CANCEL, f"nobody wanted that: {entry}"
        elif "may have" in entry.why:
            assert entry.size(entry.least) > self._quotas[entry.account], entry
        elif entry.status != self.ends.get(entry.run, NOT_YET).outcome:
            assert (entry.status, entry.deaths) == (Status.FAILED, entry.retries), entry

    def _require_decided(self) -> None:
        """Assert that all decisions replay, and that each engine was started by one."""
        noted = list(DecisionLog(self._queue).iter_all())
        for _, _, decision in noted:
            assert decision.recompute() == decision.placed
        for entry, count in self._began:
            if entry.deaths:  # a restart keeps its allocation
                continue
            last = next((decision for _, kind, decision in reversed(noted[:count]) if kind == entry.part), None)
            assert last is not None
            assert entry.run in last.placed, f"nobody decided to start {entry}"
