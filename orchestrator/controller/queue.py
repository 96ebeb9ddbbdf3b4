"""The queue of runs, in a database: what was submitted, and how it stands. What a run itself did is in its journal."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec
from sqlalchemy import (
    JSON,
    Boolean,
    Column,
    Connection,
    Double,
    Integer,
    MetaData,
    String,
    Table,
    bindparam,
    func,
    insert,
    select,
)
from sqlalchemy import update as change
from sqlalchemy.exc import DatabaseError, IntegrityError

from orchestrator.client.access import FOLDER
from orchestrator.client.status import OVER, Status, Wish
from orchestrator.controller.database import connect, upgrade
from orchestrator.controller.room import Room
from orchestrator.errors import BadInput, RipienoError
from orchestrator.storage.private import private_files


class Entry(msgspec.Struct, frozen=True, kw_only=True):
    """A run in the queue.

    run: its name. spec: as it passed the gate. cwd, folder: where it was submitted, and where its spec lay: tasks are
    imported from both.
    kind: what it needs, "CPU" or "GPU H100", as `parts` say it: `base`, and `each` for each of its workers, of which it
    can use from `least` to `most`. cpus, cpus_each: the same of CPUs, beside GPUs. hosts: of each worker. workers: how
    many it has, or will give back; while it waits, how many it had.
    part: of the cluster, where it has that; while it waits, where it had it.
    user: who submitted it. account: whose part of the cluster it has, a project or its user.
    priority, preemptible: who comes first, and whether others may stop it.
    why: it waits, or has ended so.
    pid, born_s: of its engine's process. since_s: when its status changed. deaths: of its engine, in a row, of
    which it survives `retries`.
    changed_s: when what it has changed; 0: it never had anything. served_s: CPU- or GPU-seconds that it had until then.
    long_s: when that had passed LONG_GPU_S, 0: it has not.
    waited_s: for its engine, in all, until that was last started. evictions: how often it had to make room for others.
    """

    run: str
    spec: Mapping[str, Any]
    cwd: str
    folder: str
    kind: str
    submitted_s: float
    base: float = 0.0
    each: float = 1.0
    least: int = 1
    most: int = 1
    cpus: float = 0.0
    cpus_each: float = 0.0
    hosts: int = 1
    workers: int = 0
    part: str = ""
    status: Status = Status.WAITING
    why: str = ""
    wish: Wish = Wish.RUN
    user: str = ""
    account: str = ""
    priority: int = 0
    preemptible: bool = True
    pid: int = 0
    born_s: float = 0.0
    since_s: float = 0.0
    deaths: int = 0
    retries: int = 2
    changed_s: float = 0.0
    served_s: float = 0.0
    long_s: float = 0.0
    waited_s: float = 0.0
    evictions: int = 0

    @property
    def room(self) -> Room:
        return Room(self.kind, self.base, self.each, self.least, self.most, self.cpus, self.cpus_each, self.hosts)

    def size(self, workers: int) -> int:
        """CPUs or GPUs that it needs with so many."""
        return self.room.size(workers)


class NameTaken(BadInput):
    """Another run of that name is in the queue."""

    def __init__(self, run: str) -> None:
        super().__init__(run)
        self.run = run

    def __str__(self) -> str:
        return f"a run {self.run!r} was submitted before, with another spec; choose another name"


class QueueUnusable(RipienoError):
    """The database cannot be read or written now. url: without its password. reason: its own words."""

    def __init__(self, url: str, reason: str) -> None:
        super().__init__(url, reason)
        self.url, self.reason = url, reason

    def __str__(self) -> str:
        return (
            f"the queue {self.url} cannot be used: {self.reason}. Runs that were begun are whole in their own folders; "
            "if a file is damaged, move it away and submit again what had not begun."
        )


_TABLE = Table(
    "runs",
    MetaData(),
    Column("number", Integer, primary_key=True),  # in order of arrival
    Column("run", String(100), unique=True, nullable=False),
    Column("spec", JSON, nullable=False),
    *(
        Column(name, String, nullable=False)
        for name in ("cwd", "folder", "kind", "part", "why", "wish", "user", "account")
    ),
    Column("status", String, nullable=False, index=True),
    *(
        Column(name, Integer, nullable=False)
        for name in ("least", "most", "workers", "pid", "deaths", "retries", "priority", "evictions")
    ),
    *(
        Column(name, Double, nullable=False)
        for name in ("submitted_s", "base", "each", "born_s", "since_s", "changed_s", "served_s", "long_s", "waited_s")
    ),
    Column("preemptible", Boolean, nullable=False),
    *(Column(name, Double, nullable=False) for name in ("cpus", "cpus_each")),
    Column("hosts", Integer, nullable=False),
)


class Queue:
    """Of one state folder. Threads: any.

    url: of its database, as SQLAlchemy has it; "": a file of SQLite in the state folder.
    Raises OSError: the folder cannot be written. QueueUnusable, from every method.
    """

    def __init__(self, state: Path, url: str = "") -> None:
        self.state, self.folder = state, state / FOLDER
        with private_files():
            self.folder.mkdir(parents=True, exist_ok=True)
            self.engine = connect(url or f"sqlite:///{self.folder / 'queue.db'}")
            with self.begun() as connection:
                upgrade(connection)

    def add(self, entry: Entry) -> None:
        """Queues it. The same run submitted again is no news, and goes on unless it is done.

        Raises NameTaken.
        """
        try:
            with self.begun() as connection:
                connection.execute(insert(_TABLE).values(msgspec.to_builtins(entry)))
        except IntegrityError:
            before = self.get(entry.run)
            if _canonical(before.spec) != _canonical(entry.spec):
                raise NameTaken(entry.run) from None
            self.wish(entry.run, Wish.RUN, entry.submitted_s)

    def find(self, run: str) -> Entry | None:
        return next(iter(self._select(_TABLE.c.run == run)), None)

    def get(self, run: str) -> Entry:
        """Of a run that is there."""
        (entry,) = self._select(_TABLE.c.run == run)
        return entry

    def open(self) -> Sequence[Entry]:
        """Those that are not over, in order of arrival."""
        return self._select(_TABLE.c.status.in_(set(Status) - {*OVER}))  # by its index: of all there ever were few are

    def served_s(self, kind: str, since_s: float) -> Mapping[str, float]:
        """CPU- or GPU-seconds by account, of runs that have ended since then. kind: CPU or GPU."""
        over = _TABLE.c.status.in_(OVER), _TABLE.c.kind.startswith(kind), _TABLE.c.since_s >= since_s
        total = select(_TABLE.c.account, func.sum(_TABLE.c.served_s)).where(*over).group_by(_TABLE.c.account)
        with self.begun() as connection:
            return {row[0]: row[1] for row in connection.execute(total)}

    def over(self, most: int) -> Sequence[Entry]:
        """The newest of those that are, the newest first."""
        return self._select(_TABLE.c.status.in_(OVER), _TABLE.c.number.desc(), most)

    def wish(self, run: str, wish: Wish, now_s: float) -> None:
        """What its user wants of it from now on; one that failed or was cancelled can go on."""
        with self.begun() as connection:
            connection.execute(change(_TABLE).where(_TABLE.c.run == run).values(wish=wish))
            if wish is Wish.RUN:
                ended = _TABLE.c.status.in_((Status.FAILED, Status.CANCELLED))
                again = change(_TABLE).where(_TABLE.c.run == run, ended)
                connection.execute(again.values(status=Status.WAITING, why="", deaths=0, since_s=now_s))

    def change(self, run: str, **values: Any) -> None:
        """Of its fields. Who submits has `wish` and `priority` changed, the controller itself all others; a run that is
        wanted again meanwhile is not cancelled."""
        still = [_TABLE.c.wish == Wish.CANCEL] if values.get("status") is Status.CANCELLED else []
        with self.begun() as connection:
            connection.execute(change(_TABLE).where(_TABLE.c.run == run, *still).values(values))

    def explain(self, whys: Mapping[str, str]) -> None:
        """Why runs wait, by name: of thousands at once, for each start moves all that wait behind it."""
        if whys:
            one = change(_TABLE).where(_TABLE.c.run == bindparam("of")).values(why=bindparam("because"))
            with self.begun() as connection:
                connection.execute(one, [{"of": run, "because": why} for run, why in whys.items()])

    @contextmanager
    def begun(self) -> Iterator[Connection]:
        """A transaction."""
        with self.usable(), self.engine.begin() as connection:
            yield connection

    @contextmanager
    def usable(self) -> Iterator[None]:
        """Within, what the database refuses is told as QueueUnusable."""
        try:
            yield
        except IntegrityError:
            raise
        except DatabaseError as error:
            raise QueueUnusable(self.engine.url.render_as_string(), str(error.orig)) from None

    def _select(self, condition: Any, order: Any = _TABLE.c.number, most: int | None = None) -> Sequence[Entry]:
        with self.begun() as connection:
            found = select(_TABLE).where(condition).order_by(order).limit(most)
            rows = connection.execute(found).mappings().all()
        return [msgspec.convert({name: row[name] for name in Entry.__struct_fields__}, Entry) for row in rows]


def _canonical(spec: Mapping[str, Any]) -> str:
    """A spec that is submitted again after an upgrade is the same spec: its run keeps its behavior version."""
    return json.dumps({**spec, "behavior": None}, sort_keys=True)
