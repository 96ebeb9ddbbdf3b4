"""Failures that wait for a probe."""

from queue import SimpleQueue
from threading import Event, Semaphore
from types import SimpleNamespace

import pytest

from ripieno.cluster.check_processes import CheckResult
from ripieno.cluster.gpu_probe import ProbeResult
from ripieno.cluster.launchers import Member, ResourceRequest
from ripieno.orchestrator.engine.core.messages import GPUS, Cause, Failure, Result
from ripieno.orchestrator.engine.worker_pools import gpu_probing
from ripieno.orchestrator.engine.worker_pools.connection_event_queue import PeerLeft, PeerResult
from ripieno.orchestrator.engine.worker_pools.gpu_retirement import GpuRetirement

pytestmark = pytest.mark.integration


class Workers:
    """The workers a and b, and a launcher whose probes end when the test says so."""

    def __init__(self):
        self.peers = {name: SimpleNamespace(worker=name, site="", labels={GPUS: "0,1"}) for name in "ab"}
        self._results = {name: SimpleQueue() for name in self.peers}
        self._woken = Semaphore(0)
        gpus = GpuRetirement(self, self.peers)
        gpus.members = {name: Member(name, "", "", ResourceRequest(1, 2)) for name in self.peers}
        self.probing = gpu_probing.GpuProbing(self, gpus, self._woken.release, Event())

    def get_node_id(self, member):
        return member

    def probe(self, member, share, memory_only):
        return self._results[member].get()

    def answer(self, worker, error="", share=()):
        result = Result(0, 0, worker, {}, {}, 0.0, 0.0, Failure(Cause.USER_ERROR, error) if error else None)
        return self.probing.pass_on(PeerResult(self.peers[worker], result), share) + self.probing.release()

    def end_probe(self, worker, failure=""):
        self._results[worker].put(ProbeResult(CheckResult(failure)))
        self._woken.acquire()
        return [(item.notification.peer.worker, bool(item.finding)) for item in self.probing.release()]


@pytest.fixture
def workers(monkeypatch):
    monkeypatch.setattr(gpu_probing, "PAUSE_S", 0.0)
    return Workers()


def test_trials_that_fail_alike_share_one_probe_and_another_error_gets_a_new_one(workers):
    assert not workers.answer("a", "ValueError: width 3 is odd")
    assert workers.end_probe("a") == [("a", False)]
    assert all(workers.answer("a", f"ValueError: width {width} is odd") for width in range(5, 99, 2))
    assert not workers.answer("a", "RuntimeError: CUDA unknown error")
    assert workers.end_probe("a", "no GPU") == [("a", True)]


@pytest.mark.parametrize(
    ("first", "second"),
    [("", ""), ("ChildFailedError:\n====",) * 2, ("RuntimeError: bad shape", "RuntimeError: CUDA unknown error")],
)
def test_a_passed_probe_does_not_cover_a_commands_failure_that_may_have_another_cause(workers, first, second):
    workers.answer("a", f"the command exited with code 1: {first}")
    assert workers.end_probe("a") == [("a", False)]
    assert not workers.answer("a", f"the command exited with code 1: {second}")
    assert workers.end_probe("a", "no GPU") == [("a", True)]


def test_failures_keep_their_order_and_other_work_goes_on(workers):
    assert not workers.answer("a", "the cause", [0])
    assert workers.answer("a", share=[1])
    assert workers.answer("b")
    assert not workers.answer("b", "a consequence")
    assert workers.end_probe("b") == []
    assert workers.end_probe("a") == [("a", False), ("b", False)]


def test_a_worker_that_leaves_during_its_probe_reports_its_failure_first(workers):
    workers.answer("a", "an error")
    released = workers.probing.pass_on(PeerLeft(workers.peers["a"], "killed"))
    assert [type(item.notification) for item in released] == [PeerResult, PeerLeft]
    assert workers.end_probe("a") == []
