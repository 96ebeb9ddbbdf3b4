"""Failures, stream order and slow devices, on the stand-in's NCCL and asynchronous streams."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial

import pytest
import torch

from ripieno.cluster.forkserver import ForkServer
from ripieno.orchestrator.engine.core.messages import Cause
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runtime.workers.worker_launch import open_remote_pool
from ripieno.orchestrator.spec import Spec
from ripieno.testing.local_launcher import LocalProcesses
from ripieno.trainers.devices import occupy_stream
from ripieno.trainers.errors import BackwardTimeout, ExchangeAborted
from ripieno.trainers.gradient_exchange import nccl_backend
from ripieno.trainers.gradient_exchange.backward_overlap import LocalGradient
from ripieno.trainers.gradient_exchange.process_group import Group
from tests.support import standin
from tests.support.device_usage_task import FAULTS
from tests.support.nccl_fault_tasks import FAULT, GARBAGE, WIDTH
from tests.support.soak_marks import soak_only
from tests.support.standin import nccl, streams
from tests.train.test_collective_processes import Watcher

pytestmark = [pytest.mark.integration, pytest.mark.standin]
NCCL = nccl.ProcessGroupNCCL


def on_each(call, items):
    """Start the calls in threads, and return their futures."""
    pool = ThreadPoolExecutor(len(items))
    return [pool.submit(call, item) for item in items]


def start_groups(size=2, **options):
    store, groups = torch.distributed.HashStore(), [Group(standin.get_device(), **options) for _ in range(size)]
    return groups, on_each(lambda rank: groups[rank].connect(store, rank, size, "127.0.0.1"), range(size))


def connect(size=2):
    groups, connecting = start_groups(size)
    for future in connecting:
        future.result(60)
    return groups


def join_timers_and_aborts():
    for thread in threading.enumerate():
        if isinstance(thread, threading.Timer) or thread.name == "close group":
            thread.join()


@pytest.mark.parametrize("name", ["", "ASYNC_ERROR_HANDLING", "DESYNC_DEBUG", "BLOCKING_WAIT", "DUMP_ON_TIMEOUT"])
def test_a_failed_collective_is_reported_and_ends_no_process(name):
    os.environ[f"TORCH_NCCL_{name}"] = "1"
    _healthy, (group, _) = connect(), connect()  # the first group's monitor also sees the errors of later ones
    group._bulk.report_error()
    with pytest.raises(ExchangeAborted):
        group.require_open()
    group.close()
    join_timers_and_aborts()
    assert os.environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING") == ("1" if name == "ASYNC_ERROR_HANDLING" else None)


def test_detailed_debugging_ends_no_process():
    torch.distributed.set_debug_level(level := torch.distributed.DebugLevel.DETAIL)
    group, _ = connect()
    group._bulk.report_error()
    join_timers_and_aborts()
    assert torch.distributed.get_debug_level() == level


def test_an_initialization_that_hangs_is_aborted():
    os.environ["NCCL_COMM_BLOCKING"], nccl_backend.INIT_TIMEOUT_S, nccl_backend.ABORT_S = "1", 2, 1.5
    backends, begun = [], threading.Barrier(3)
    NCCL.initialize = lambda backend: (backends.append(backend), begun.wait())
    groups, connecting = start_groups(timeout=timedelta(seconds=10))
    begun.wait()
    for group in groups:
        group.close()
    assert all(isinstance(future.exception(20), ExchangeAborted) for future in connecting)
    assert all(backend.aborted.wait(20) for backend in backends)


def test_a_new_group_connects_while_an_abandoned_initialization_hangs():
    initialize, begun = NCCL.initialize, threading.Event()
    NCCL.initialize = lambda backend: begun.set()
    store, abandoned = torch.distributed.HashStore(), [Group(standin.get_device()) for _ in range(2)]
    for rank, group in enumerate(abandoned):
        threading.Thread(target=group.connect, args=(store, rank, 2, "127.0.0.1"), daemon=True).start()
    begun.wait()
    NCCL.initialize = initialize
    assert all(group.connected for group in connect())


def test_closing_a_group_aborts_its_communicator_on_every_member():
    groups = connect(3)
    backends = [group._bulk for group in groups]
    for group in groups:
        group.close()
    assert all(backend.aborted.wait(20) for backend in backends)


def test_an_error_keeps_the_cause_that_nccl_names():
    def fail(*_):
        raise torch.distributed.DistBackendError(
            "NCCL error in: NCCLUtils.cpp:94, unhandled system error\nncclSystemError: System call failed.\n"
            "Last error:\nError while creating shared memory segment /dev/shm/nccl-x\n"
            "Exception raised from create at NCCLUtils.cpp:94 (most recent call first):\nframe #0: c10::Error"
        )

    NCCL.eager_connect_single_device = fail
    for future in start_groups()[1]:
        assert "/dev/shm" in str(future.exception(20))
        assert "frame #0" not in str(future.exception())


def test_a_collective_without_its_peer_hangs_until_the_abort():
    group, _absent = connect()
    (waiting,) = on_each(lambda wait: wait(), [group.start_sum(torch.zeros(4, device=standin.get_device()))])
    with pytest.raises(TimeoutError):
        waiting.result(0.1)
    group.close()
    assert waiting.result(20).any()  # garbage, and no error


@pytest.mark.parametrize("failing", [0, 1])
def test_a_replica_from_a_failed_transfer_is_rejected(failing):
    sender, receiver = connect()
    NCCL.finish = lambda backend, data: backend.rank == failing and backend.report_error()
    tensors = {"weights": torch.zeros(9, device=standin.get_device())}
    sent, received = on_each(lambda call: call(), [partial(sender.send, tensors, 1), partial(receiver.receive, 0)])
    if sent.exception(20):
        sender.close()
    assert isinstance(received.exception(20), ExchangeAborted)


@pytest.mark.parametrize("size", [3, 4])
def test_a_link_probe_does_not_deadlock_on_ordered_transfers(size):
    def probe(group):
        rank = group.rank
        return group.measure_rate((rank - 1) % size, (rank + 1) % size, 9_000_001, receives_first=rank % 2 == 0)

    assert all(future.result(60) > 0 for future in on_each(probe, connect(size)))


def test_a_queued_gradient_is_late_until_its_kernels_have_run():
    gradient, device = LocalGradient(2), standin.get_device()
    gradient.timeout_s, first, second = 0.01, torch.ones(1, device=device), torch.ones(1, device=device)
    gradient.publish(0, first)
    assert occupy_stream(device, 600)
    gradient.finish([first, second], {})
    with streams.use_stream(stream := streams.Stream()), standin.measure() as used:
        gradient.wait([0])
        with pytest.raises(BackwardTimeout):
            gradient.wait([1])
    assert stream.record_event().query()
    assert used.syncs == 0


def test_a_pass_ends_after_the_kernels_that_follow_its_last_gradient():
    gradient, tensor = LocalGradient(1), torch.ones(1, device=standin.get_device())
    gradient.timeout_s = 0.01
    gradient.publish(0, tensor)
    occupy_stream(tensor.device, 600)  # such as the checksum of frozen weights
    gradient.finish([tensor], {})
    with pytest.raises(BackwardTimeout):
        gradient.wait()


@pytest.mark.parametrize(("waits", "records", "found"), [(0, 1, ["unordered"]), (1, 0, ["early"]), (1, 1, [])])
def test_the_stand_in_finds_races(tmp_path, waits, records, found):
    (races := tmp_path / "races").touch()
    os.environ[streams.RACES] = str(races)
    values, side = torch.ones(4, device=standin.get_device()), streams.Stream()
    if waits:
        side.wait_stream(streams.DEFAULT)
    if records:
        values.record_stream(side)
    with streams.use_stream(side):
        values.neg()
    del values
    assert [line.split()[0] for line in races.read_text().splitlines()] == found


def train(folder, fault="", gpu=1, inject=None, **options):
    os.environ |= {FAULT: fault, FAULTS: str(folder)}
    common = {"workers": 2, "min_workers": 1, "epochs": 0.5, "batch_size": 40, "quorum": "full"}
    spec = {
        "task": "tests.support.nccl_fault_tasks:Faulty",
        "train": {**common, "optimizer": {"name": "adamw", "lr": 0.001}, **options},
        "resources": {"per_worker": {"gpu": gpu}},
        "inject": inject or {},
        "tracking": {"enabled": False},
        "state": str(folder / "runs"),
    }
    open_pool, watcher = partial(open_remote_pool, launcher=LocalProcesses(ForkServer.get_inherited())), Watcher()
    outcome = start(Spec.model_validate(spec), open_pool=open_pool, observers=[watcher])
    assert outcome.outcome == "done", outcome.reason
    watcher.require_equal_replicas()
    return outcome, watcher


SHARDED = {"trainer": "fsdp", "gpu": 2}


@pytest.mark.parametrize(
    ("fault", "options", "lost"),
    [
        ("garbage", {}, set()),
        ("death", {"workers": 3}, {"worker-1"}),
        pytest.param("hanging abort", {"workers": 3}, {"worker-0", "worker-1"}, marks=pytest.mark.soak),
        pytest.param("garbage", {"precision": "float16"}, set(), marks=pytest.mark.soak, id="without overlap"),
        pytest.param("garbage", SHARDED, set(), marks=pytest.mark.soak),
        pytest.param("garbage", {**SHARDED, "model": {"variant": "norm"}}, set(), marks=pytest.mark.soak),
    ],
)
def test_survivors_train_on_to_the_weights_of_a_run_without_faults(tmp_path, fault, options, lost):
    outcome, watcher = train(tmp_path, fault, gradients_per_round=3, **options)
    assert set(watcher.left) == lost
    causes = {result.failure.cause for result in watcher.results if result.failure}
    assert causes
    assert Cause.TIMEOUT not in causes
    assert outcome.weights_sha256 == train(tmp_path, gradients_per_round=3, **options)[0].weights_sha256


@pytest.mark.parametrize(
    ("fault", "options"), [("garbage", {}), ("backward", {}), pytest.param("garbage", SHARDED, marks=pytest.mark.soak)]
)
def test_a_failed_step_leaves_no_gradient_on_the_device(tmp_path, fault, options):
    garbage = tmp_path / "garbage"
    os.environ[GARBAGE] = str(garbage)
    _, watcher = train(tmp_path, fault, **options)
    assert any(result.failure for result in watcher.results)
    assert max(map(int, garbage.read_text().split())) < WIDTH**2


@pytest.mark.parametrize(
    "options",
    [
        {"model": {"variant": "frozen tied"}},
        *soak_only(
            {},
            {"model": {"variant": "unused"}, "micro_batch_size": 15},
            {"model": {"variant": "norm"}, "average": "ema", "clip_norm": 1.0},
            {"model": {"variant": "norm"}, "fault": "death", "average": {"lawa": {"every": {"rounds": 1}}}},
            {"local_steps": 2},
            {"model": {"variant": "unused"}, "exchange_dtype": "float32"},
            {"model": {"variant": "norm"}, "fault": "death", "exchange_dtype": "float32"},
            {"gradients_per_round": 4, "precision": "bfloat16", "exchange_dtype": "bfloat16"},
        ),
    ],
    ids=str,
)
def test_tensors_cross_streams_in_order_and_stay_allocated(tmp_path, options):
    (races := tmp_path / "races").touch()
    os.environ[streams.RACES] = str(races)
    train(tmp_path, **options)
    assert not set(races.read_text().splitlines())


@pytest.mark.soak
def test_a_gpu_that_is_always_slow_is_skipped_and_its_dropped_passes_keep_their_memory(tmp_path):
    (races := tmp_path / "races").touch()
    os.environ[streams.RACES] = str(races)
    slow = {"slow": {"worker": 1, "factor": 5}}
    outcome, watcher = train(tmp_path, inject=slow, quorum={"static": {"k": 1}}, min_workers=2, epochs=1)
    assert next(worker.late for worker in outcome.workers if worker.worker == "worker-1")
    assert not watcher.left
    assert "early free" not in races.read_text()  # a step may change the weights under a dropped pass


@pytest.mark.soak
def test_a_gpu_that_stalls_with_its_whole_backward_pass_queued_is_skipped(tmp_path):
    outcome, watcher = train(tmp_path, "stall", quorum="dynamic", epochs=1)
    assert "skipped" in dict(outcome.rows)["warning"]
    assert not watcher.left
