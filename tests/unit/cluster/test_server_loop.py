"""The session server's loop, which the engine's thread may borrow."""

import asyncio
import socket
from collections.abc import Iterator
from functools import partial
from queue import SimpleQueue
from threading import Event, Thread, current_thread

import pytest

from ripieno.cluster.sessions.server_loop import ServerLoop

PATIENCE_S = 30


@pytest.fixture
def loop() -> Iterator[ServerLoop]:
    loop = ServerLoop()
    thread = Thread(target=loop.run_forever, name="loop")
    thread.start()
    asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result(PATIENCE_S)
    yield loop
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


@pytest.fixture
def reader(loop):
    """A socket to write to, and a queue of (bytes, name of the thread that read them)."""
    ours, theirs = socket.socketpair()
    received, added = SimpleQueue(), Event()

    def read():
        received.put((ours.recv(100), current_thread().name))
        loop.wake()

    loop.call_in_order(partial(loop.add_shared_reader, ours.fileno(), read))
    loop.call_in_order(added.set)
    assert added.wait(PATIENCE_S)
    yield theirs, received
    removed = Event()
    loop.call_in_order(partial(loop.remove_shared_reader, ours.fileno()))
    loop.call_in_order(removed.set)
    assert removed.wait(PATIENCE_S)
    ours.close()
    theirs.close()


def test_calls_wait_for_a_busy_loop_and_keep_their_order(loop):
    busy, free, done, called = Event(), Event(), Event(), []
    loop.call_soon_threadsafe(lambda: (busy.set(), free.wait()))
    assert busy.wait(PATIENCE_S)
    for number in range(1000):
        if number == 10:
            assert called == []
            free.set()
        loop.call_in_order(partial(called.append, number))
    loop.call_in_order(done.set)
    assert done.wait(PATIENCE_S)
    assert called == list(range(1000))


def test_a_future_completed_by_another_thread_wakes_its_task(loop):
    async def echo(future):
        return await future

    for number in range(100):
        future = loop.create_future()
        echoed = asyncio.run_coroutine_threadsafe(echo(future), loop)
        asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result(PATIENCE_S)
        loop.call_in_order(partial(future.set_result, number))
        assert echoed.result(PATIENCE_S) == number


def test_a_closed_loop_rejects_calls():
    loop = ServerLoop()
    loop.close()
    with pytest.raises(RuntimeError):
        loop.call_in_order(lambda: None)


def test_the_waiting_thread_reads_and_otherwise_the_loop_does(loop, reader):
    theirs, received = reader
    checks = []

    def is_done():
        checks.append(None)
        if len(checks) == 2:  # the wait has begun
            theirs.send(b"waiting")
        return not received.empty()

    threads = set()
    while current_thread().name not in threads:  # the loop reads if it happens to be busy
        checks.clear()
        loop.read_until(is_done, PATIENCE_S)
        data, thread = received.get(timeout=PATIENCE_S)
        assert data == b"waiting"
        threads.add(thread)
    theirs.send(b"busy")
    assert received.get(timeout=PATIENCE_S) == (b"busy", "loop")


def test_no_wake_up_is_lost(loop, reader):
    for _ in range(300):
        done = Event()
        loop.call_soon_threadsafe(lambda done=done: (done.set(), loop.wake()))
        loop.read_until(done.is_set, None)
        assert done.wait(PATIENCE_S)


def test_reading_ends_at_its_timeout(loop, reader):
    loop.read_until(lambda: False, 0.01)
    assert reader[1].empty()
