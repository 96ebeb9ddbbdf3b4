"""At most one engine holds a run's lease in storage."""

from concurrent.futures import ThreadPoolExecutor
from threading import Barrier, Event

import pytest

from ripieno.orchestrator.engine.storage import storage_lease
from ripieno.orchestrator.engine.storage.file_store import Storage
from ripieno.orchestrator.engine.storage.storage_lease import StorageLease, read_fence
from ripieno.orchestrator.errors import RunHeldInStorage


@pytest.fixture(autouse=True)
def _short_heartbeats(monkeypatch):
    monkeypatch.setattr(storage_lease, "HEARTBEAT_S", 0.2)


@pytest.mark.parametrize("rivals", [2, 5])
@pytest.mark.parametrize("has_predecessor", [False, True])
def test_exactly_one_of_simultaneous_engines_gets_the_lease(tmp_path, rivals, has_predecessor):
    if has_predecessor:
        StorageLease(Storage(str(tmp_path)), "run").release()
    barrier = Barrier(rivals)

    def acquire():
        barrier.wait()
        return StorageLease(Storage(str(tmp_path)), "run")

    with ThreadPoolExecutor(rivals) as threads:
        attempts = [threads.submit(acquire) for _ in range(rivals)]
    (winner,) = [attempt.result() for attempt in attempts if not isinstance(attempt.exception(), RunHeldInStorage)]
    winner.check()
    winner.release()


def test_an_engine_that_was_cut_off_is_replaced_and_may_not_write_again(tmp_path, monkeypatch):
    cut_off, failed, lost = Event(), Event(), Event()

    def use_network():
        if cut_off.is_set():
            failed.set()
            raise OSError("unreachable")

    first = StorageLease(Storage(str(tmp_path), use_network), "run")
    first.on_lost = lost.set
    cut_off.set()
    assert failed.wait(60)
    monkeypatch.setattr(storage_lease, "TAKEOVER_S", 0.3)
    second = StorageLease(Storage(str(tmp_path)), "run")
    cut_off.clear()
    assert lost.wait(60)
    with pytest.raises(RunHeldInStorage):
        first.check()
    first.release()
    second.check()
    second.release()
    assert read_fence(Storage(str(tmp_path))) == 2
