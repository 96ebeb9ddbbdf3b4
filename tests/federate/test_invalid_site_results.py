"""Invalid results from one site reach neither a round nor another site."""

from __future__ import annotations

import json
import struct
from collections.abc import Iterator
from contextlib import suppress
from math import inf, nan
from pathlib import Path
from random import Random
from threading import Thread
from typing import Any
from zlib import crc32

import grpc
import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from structlog.testing import capture_logs

from ripieno.cluster.worker_connections import SessionCredentials, WorkerSession
from ripieno.cluster.worker_connections.chunked_tensor_transfer import split
from ripieno.cluster.worker_connections.grpc_settings import PROTOCOL
from ripieno.orchestrator.engine.core.messages import (
    Assignment,
    Cause,
    EventBatch,
    Joined,
    Left,
    Place,
    Ref,
    Result,
    Work,
)
from ripieno.orchestrator.engine.journal.record_serialization import encode as journalled
from ripieno.orchestrator.runtime.workers.federated_result_validation import make_result_validator
from ripieno.orchestrator.runtime.workers.worker_main_loop import serve_work
from ripieno.protos import ripieno_pb2 as pb
from ripieno.trainers.tensors.safetensors_encoding import encode
from tests.contract.test_pools import History
from tests.federate.test_result_validation import METRICS as UPDATE_METRICS
from tests.support.remote_pool import OwnedPool
from tests.support.remote_worker import make_trivial_executor
from tests.support.sessions import RawWorker, raw_worker
from tests.support.sites import load_credentials, make_authority, make_site_settings, open_channel

pytestmark = pytest.mark.integration


NO_CREDENTIALS = SessionCredentials(run="", secret="", socket="", folder="")


class SitePool:
    """A pool with two sites: north is scripted by the test, and south behaves correctly."""

    def __init__(self, folder: Path) -> None:
        self.certificates = make_authority(folder / "authority", "north", "south")
        sites = make_site_settings(self.certificates, "north", "south")
        self.pool = OwnedPool(folder / "shared", sites=sites, heartbeat_s=30.0, inspect=self._inspect)
        self.history = History(self.pool)
        self.south = WorkerSession(
            load_credentials(self.certificates, "south", self.pool.sites_at, folder / "memory"), "south"
        )
        self.working = Thread(target=self._work)
        self.working.start()
        self.next_id = 0

    def _inspect(self, work: Work, result: Result) -> str:
        """Only of work that trains are the values tensors here."""
        return make_result_validator(self.pool.folder)(work, result) if work.kind == "local_update" else ""

    def _work(self) -> None:
        for _ in serve_work(self.south, make_trivial_executor(self.south.folder)):
            pass

    def north(self) -> Any:
        channel = open_channel(self.pool.sites_at, self.certificates, self.certificates / "site-north")
        return raw_worker(NO_CREDENTIALS, channel, run="", secret="", worker="north")

    def ask(self, worker: str) -> int:
        work = Work(self.next_id, 0, "noop", {}, {}, Place(worker))
        self.pool.submit([Assignment(work, worker, 1)])
        self.next_id += 1
        return work.id

    def result(self, work_id: int) -> Result:
        self.history.until(lambda: any(result.work_id == work_id for result in self.history.results))
        (result,) = [result for result in self.history.results if result.work_id == work_id]
        return result

    def close(self) -> None:
        self.pool.close()
        self.working.join(10)
        self.south.close()


@pytest.fixture
def place(tmp_path: Path) -> Iterator[SitePool]:
    place = SitePool(tmp_path)
    yield place
    place.close()


@pytest.fixture
def north(place: SitePool) -> Iterator[RawWorker]:
    with place.north() as worker:
        worker.welcome()
        place.history.until(lambda: set(place.history.free) == {"north", "south"})
        yield worker


def make_result(number: int, **changed: Any) -> pb.Result:
    return pb.Result(attempt=pb.Attempt(work_id=number, attempt=1), **changed)


@pytest.mark.parametrize(
    ("changed", "reason"),
    [
        ({"failure": pb.Failure(cause="whatever", message="m")}, "'whatever'"),
        ({"failure": pb.Failure(cause="preempted", message="m")}, "preempted: m"),
        ({"failure": pb.Failure(cause="cancelled", message="m")}, "cancelled: m"),
        ({"failure": pb.Failure(cause="user error", message="m")}, "user error: m"),
        ({"metrics": {"loss": nan}}, "loss is nan"),
        ({"metrics": {"loss": inf}}, "loss is inf"),
        ({"outputs": {"out": "0.weights"}}, "0.weights, which is not an output"),
    ],
    ids=["unknown cause", "preempted", "cancelled", "user error", "nan", "inf", "another's value"],
)
def test_an_invalid_result_from_a_site_is_a_bad_reply(
    place: SitePool, north: RawWorker, changed: dict[str, Any], reason: str
) -> None:
    place.pool.folder.write("0.weights", [b"weights"])
    place.next_id = 1
    north.send(result=make_result(place.ask("north"), **changed))
    result = place.result(1)
    assert result.failure is not None
    assert (result.failure.cause, result.outputs, result.metrics) == (Cause.BAD_REPLY, {}, {})
    assert reason in result.failure.message
    if "failure" in changed:
        assert result.failure.message.endswith(changed["failure"].message)
    assert bytes(place.pool.folder.read("0.weights")) == b"weights"


@pytest.mark.parametrize("computed_s", [-1.0, nan, inf, 1e300])
def test_a_sites_reported_time_is_capped_by_its_assignment_time(
    place: SitePool, north: RawWorker, computed_s: float
) -> None:
    north.send(result=make_result(place.ask("north"), computed_s=computed_s))
    assert 0.0 <= place.result(0).computed_s < 60.0


def test_cancelled_work_may_be_reported_as_cancelled(place: SitePool, north: RawWorker) -> None:
    number = place.ask("north")
    place.pool.cancel([number])
    north.send(result=make_result(number, failure=pb.Failure(cause="cancelled", message="before it was begun")))
    failure = place.result(number).failure
    assert failure is not None
    assert failure.cause is Cause.CANCELLED


ids = st.integers(0, 40)
names = st.one_of(
    st.builds("{}.{}".format, ids, st.sampled_from(["out", "", "a/b", "..", "x" * 300])),
    st.sampled_from(["", ".", "given.start", ".host-token", ".sessions", "../../etc/passwd", "\0"]),
    st.text(max_size=20).filter(lambda text: text.isprintable()),
)
failures = st.builds(pb.Failure, cause=st.sampled_from([*Cause, "", "?"]), message=st.text(max_size=5))
bodies: st.SearchStrategy[dict[str, Any]] = st.one_of(
    st.builds(
        lambda number, attempt, outputs, metrics, failure: {
            "result": pb.Result(
                attempt=pb.Attempt(work_id=number, attempt=attempt), outputs=outputs, metrics=metrics, failure=failure
            )
        },
        st.integers(1000, 2000),  # never assigned
        st.integers(0, 3),
        st.dictionaries(st.text(max_size=5), names, max_size=3),
        st.dictionaries(st.text(max_size=5), st.floats(), max_size=3),
        st.none() | failures,
    ),
    st.builds(
        lambda name, offset, size, data, sum_: {
            "chunk": pb.Chunk(name=name, offset=offset, size_bytes=size, data=data, crc32=sum_ or crc32(data))
        },
        names,
        st.sampled_from([0, 0, 1, 5, 2**63]),
        st.sampled_from([0, 1, 5, 2**40, 2**64 - 1]),
        st.binary(max_size=8),
        st.sampled_from([0, 1, 2**32 - 1]),
    ),
    st.just({"hello": pb.Hello(worker="south", role="aggregator", slots=7)}),
    st.just({"heartbeat": pb.Heartbeat()}),
    st.just({}),
)
messages = st.tuples(st.sampled_from(["own", "own", "own", 0, 1, 2**63]), bodies)


@pytest.fixture(scope="module")
def shared_place(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SitePool]:
    place = SitePool(tmp_path_factory.mktemp("sites"))
    place.history.until(lambda: "south" in place.history.free)
    yield place
    place.close()


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(garbage=st.lists(messages, max_size=12))
def test_garbage_from_a_site_harms_no_work_item(shared_place: SitePool, garbage: list[Any]) -> None:
    place, seen = shared_place, len(shared_place.history.events)
    with place.north() as north:
        north.welcome()
        place.history.until(lambda: {"north", "south"} <= set(place.history.free))
        ours, theirs = place.ask("north"), place.ask("south")
        for epoch, body in garbage:
            if body.get("chunk", pb.Chunk()).name != f"{ours}.out":  # this would rightly fail its own work
                north.send(epoch=None if epoch == "own" else epoch, **body)
        north.send(
            chunk=pb.Chunk(name=f"{ours}.out", size_bytes=4, data=b"good", crc32=crc32(b"good")),
        )
        north.send(result=make_result(ours, outputs={"out": f"{ours}.out"}))
        for number, value in ((ours, b"good"), (theirs, b"noop")):
            result = place.result(number)
            assert result.failure is None
            assert result.outputs == {"out": Ref(f"{number}.out")}
            assert bytes(place.pool.folder.read(f"{number}.out")) == value
        north.send(goodbye=pb.Goodbye(reason="enough"))
        place.history.until(lambda: "north" not in place.history.free)
    kinds = [type(event) for event in place.history.events[seen:] if getattr(event, "worker", "") == "north"]
    assert kinds == [Joined, Result, Left]
    assert [
        name for name in place.pool.folder.names() if name.partition(".")[0] not in map(str, range(place.next_id))
    ] == []
    place.pool.folder.remove(place.pool.folder.names())


def mutated(message: bytes, rng: Random) -> bytes:
    """A few bytes of it changed, put in, left out or doubled."""
    data = bytearray(message)
    for _ in range(rng.randint(1, 4)):
        at = rng.randrange(len(data) + 1)
        match rng.randrange(4):
            case 0:
                data[at : at + 1] = rng.randbytes(1)
            case 1:
                data[at:at] = rng.choice([b"\xed\xa0\x80", rng.randbytes(3), bytes(data[at : at + 20])])
            case 2:
                del data[at : at + rng.choice([1, 5])]
            case _:
                data += data[at:]
    return bytes(data)


@pytest.mark.parametrize("seed", range(30))
def test_fuzzed_site_messages_harm_neither_the_engine_nor_other_sites(shared_place: SitePool, seed: int) -> None:
    place, rng = shared_place, Random(seed)
    value = chunk("0.out")
    result = make_result(
        0, outputs={"out": "0.out"}, metrics={"loss": 1.0}, failure=pb.Failure(cause="?", message="m" * 500)
    )
    bodies = [{"chunk": value}, {"result": result}, {"goodbye": pb.Goodbye(reason="r")}, {"heartbeat": pb.Heartbeat()}]
    hello = pb.Hello(protocol=PROTOCOL, worker="north", process=rng.randbytes(8), role="worker", slots=1)
    sent = [pb.FromWorker(hello=hello), *(pb.FromWorker(epoch=rng.choice([0, 1]), **body) for body in bodies)]
    messages = [message.SerializeToString() for message in sent]
    first = messages[0] if rng.random() < 0.5 else mutated(messages[0], rng)
    channel = open_channel(place.pool.sites_at, place.certificates, place.certificates / "site-north")
    with channel:
        call = channel.stream_stream("/ripieno.v1.Sessions/Session")
        said_to_it = iter([first, *(mutated(rng.choice(messages), rng) for _ in range(5))])
        with suppress(grpc.RpcError):
            list(call(said_to_it, timeout=5.0))
    number = place.ask("south")
    assert place.result(number).failure is None
    assert max(len(journalled(EventBatch(0.0, (event,)))) for event in place.history.events) < 2000


WEIGHTS = {"parameters": torch.arange(4.0)}
HEADERS: list[Any] = [
    {"parameters": {"dtype": "F32", "shape": [4], "data_offsets": ["\ud800", 16]}},
    {"parameters": {"dtype": "F32", "shape": [4], "data_offsets": ["x" * 1_000_000, 16]}},
    {"parameters": {"dtype": "\ud800", "shape": [4], "data_offsets": [0, 16]}},
    {"\ud800": {"dtype": "F32", "shape": [4], "data_offsets": [0, 16]}},
    {"p" * 1_000_000: {"dtype": "F32", "shape": [4], "data_offsets": [0, 16]}},
    {"parameters": {"dtype": "F32", "shape": [10**400], "data_offsets": [0, 16]}},
    {"parameters": {"dtype": "F32", "shape": [0, 2**62, 2**62], "data_offsets": [0, 0]}},
    {"parameters": {"dtype": [], "shape": [4], "data_offsets": [0, 16]}},
    {"parameters": None},
    [],
    5,
]


@pytest.mark.parametrize("header", HEADERS, ids=lambda header: str(header)[:50].encode("unicode_escape").decode())
def test_a_rejection_reason_is_short_and_can_be_journaled(place: SitePool, north: RawWorker, header: Any) -> None:
    place.pool.folder.write("given.start", encode(WEIGHTS))
    work = Work(0, 0, "local_update", {"weights": Ref("given.start")}, {}, Place("north"))
    place.pool.submit([Assignment(work, "north", 1)])
    text = json.dumps(header).encode()
    for part in split("0.update", memoryview(struct.pack("<Q", len(text)) + text + bytes(16))):
        north.send(chunk=part)
    north.send(result=make_result(0, outputs={"update": "0.update"}, metrics=dict.fromkeys(UPDATE_METRICS, 1.0)))
    with capture_logs() as logs:
        result = place.result(0)
    assert result.failure is not None
    assert result.failure.cause is Cause.BAD_REPLY
    assert len(journalled(EventBatch(0.0, (result,)))) < 2000
    assert len(str(logs)) < 4000


def test_a_site_that_answers_too_late_leaves_nothing_in_memory(place: SitePool, north: RawWorker) -> None:
    work = Work(0, 0, "noop", {}, {}, Place("north"), timeout_s=0.2)
    place.pool.submit([Assignment(work, "north", 1)])
    north.send(chunk=chunk("0.early"))
    failure = place.result(0).failure
    assert failure is not None
    assert failure.cause is Cause.TIMEOUT
    north.send(chunk=chunk("0.late"))
    north.send(result=make_result(0, outputs={"late": "0.late"}))
    place.next_id = 1
    work_id = place.ask("north")
    north.send(result=make_result(work_id))
    place.result(work_id)
    assert place.pool.folder.names() == []


def chunk(name: str, data: bytes = b"value") -> pb.Chunk:
    return pb.Chunk(name=name, size_bytes=len(data), data=data, crc32=crc32(data))
