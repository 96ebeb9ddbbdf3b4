"""Leader election among the controllers of one queue. Standbys wait until the leader's process or connection ends."""

from __future__ import annotations

import fcntl
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import Event, RLock, Thread
from typing import NamedTuple

from sqlalchemy import Connection, func, select, text

from ripieno.cluster.fork_hooks import cancel_close_on_fork, close_on_fork
from ripieno.orchestrator.controller.database import SILENCE_MS, QueueUnusable
from ripieno.orchestrator.controller.run_queue import Queue

LOCK_KEY = 0x72697069656E6F
"""Key of the PostgreSQL advisory lock. A database holds one queue."""

POLL_S = 0.5
PING_S = 2.0


class Leadership(NamedTuple):
    """Leadership of a queue.

    Attributes:
        queue: A fenced queue that can write only while this controller leads.
        is_leading: Returns whether it still leads; the database connection may be lost.
    """

    queue: Queue
    is_leading: Callable[[], bool]


@contextmanager
def acquire_leadership(queue: Queue, on_standby: Callable[[], None]) -> Iterator[Leadership]:
    """Wait to become the leader, and lead for the duration of the context. Raises QueueUnusable.

    Args:
        on_standby: Called if another controller is the leader.
    """
    acquire = _lead_by_file_lock if queue.engine.dialect.name == "sqlite" else _lead_by_advisory_lock
    with acquire(queue, on_standby) as lead:
        yield lead


@contextmanager
def _lead_by_file_lock(queue: Queue, on_standby: Callable[[], None]) -> Iterator[Leadership]:
    with (queue.folder / "lock").open("ab") as lock:
        close_on_fork(lock.fileno())  # engines outlive this process
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            on_standby()
            fcntl.flock(lock, fcntl.LOCK_EX)
        try:
            yield Leadership(queue, lambda: True)
        finally:
            cancel_close_on_fork(lock.fileno())


@contextmanager
def _lead_by_advisory_lock(queue: Queue, on_standby: Callable[[], None]) -> Iterator[Leadership]:
    with queue.convert_errors(), queue.engine.connect() as connection:
        fenced, ended = _FencedQueue(queue, connection), Event()

        def ping() -> None:
            while not ended.wait(PING_S) and fenced.holds_lock():
                pass

        pinger = Thread(target=ping, name="leadership", daemon=True)
        pinger.start()
        try:
            fenced.expire_when_idle()
            if not fenced.try_lock():
                on_standby()
                while not fenced.try_lock():
                    time.sleep(POLL_S)
            yield Leadership(fenced, fenced.holds_lock)
        finally:
            ended.set()
            pinger.join()
            connection.invalidate()  # otherwise the pool would keep the connection and its lock


class _FencedQueue(Queue):
    """A queue that writes only through the connection holding the lock, so a former leader cannot write."""

    def __init__(self, queue: Queue, connection: Connection) -> None:
        self.state, self.folder, self.engine, self._connection = queue.state, queue.folder, queue.engine, connection
        self._lock = RLock()

    @contextmanager
    def transaction(self) -> Iterator[Connection]:
        with self._lock:
            if self._connection.invalidated:  # SQLAlchemy would reconnect, without the lock
                raise QueueUnusable(self.engine.url.render_as_string(), "the connection was lost")
            with self.convert_errors(), self._connection.begin():
                yield self._connection

    def expire_when_idle(self) -> None:
        """Have PostgreSQL 14 or later end a silent session even if TCP is answered, as for a frozen process."""
        setting = f"SELECT set_config(name, '{SILENCE_MS}', false) FROM pg_settings WHERE name = 'idle_session_timeout'"
        with self.transaction() as connection:
            connection.execute(text(setting))

    def try_lock(self) -> bool:
        with self.transaction() as connection:
            return bool(connection.scalar(select(func.pg_try_advisory_lock(LOCK_KEY))))

    def holds_lock(self) -> bool:
        try:
            with self.transaction() as connection:
                return bool(connection.scalar(select(1)))
        except QueueUnusable:
            return False
