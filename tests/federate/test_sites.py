"""Authentication, admission and reconnection of sites."""

from __future__ import annotations

import secrets
import shutil
import socket
from base64 import b64encode
from collections.abc import MutableMapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, TypeAlias

import grpc
import pytest
from structlog.testing import capture_logs

from ripieno.cluster.certificates import load_server
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.cluster.worker_connections import Address, EngineGone, Refused, WorkerSession, quotas_and_rate_limits
from ripieno.cluster.worker_connections.chunked_tensor_transfer import CHUNK_BYTES
from ripieno.cluster.worker_connections.federated_site_authentication import Sites
from ripieno.cluster.worker_connections.grpc_server import SessionServer
from ripieno.cluster.worker_connections.tls_proxy import MAX_HANDSHAKES, MAX_PER_ORIGIN, MAX_SITE_CONNECTIONS
from ripieno.protos import ripieno_pb2 as pb
from tests.support.faulty_tcp_proxy import Proxy
from tests.support.http_connect_proxy import connect_proxy
from tests.support.remote_worker import wait_until
from tests.support.sessions import PeerJoined, PeerLeft, RawWorker, Recorder, assignment, raw_worker
from tests.support.site_server import NO_CREDENTIALS, SITE, certificates, events, folder, north, rejections, server
from tests.support.sites import HOST, load_credentials, make_authority, open_channel

pytestmark = pytest.mark.integration


__all__ = ["certificates", "events", "folder", "north", "rejections", "server"]  # fixtures

Log: TypeAlias = Sequence[MutableMapping[str, Any]]


def refusals(logs: Log) -> list[str]:
    return [log["reason"] for log in logs if log["event"] in ("site_refused", "session_refused")]


def connect_and_expect_rejection(
    server: SessionServer, channel: grpc.Channel, **hello: Any
) -> tuple[grpc.StatusCode, list[str]]:
    """Connect and return the site's status code and the reasons in the server's log."""
    with capture_logs() as logs, raw_worker(NO_CREDENTIALS, channel, **{**SITE, **hello}) as worker:
        assert worker.receive() is None
        assert worker.error is not None
        wait_until(lambda: refusals(logs) != [])
        return worker.error.code(), refusals(logs)


def test_a_site_without_a_certificate_is_rejected(
    server: SessionServer, events: Recorder, certificates: Path, rejections: dict[str, str]
) -> None:
    code, reasons = connect_and_expect_rejection(server, open_channel(server.sites_at, certificates, None))
    assert code is grpc.StatusCode.UNAVAILABLE
    assert reasons[0] == rejections[HOST]
    assert "no certificate" in reasons[0]
    assert events.is_empty()


def test_a_site_of_another_authority_is_rejected(
    server: SessionServer, events: Recorder, certificates: Path, tmp_path: Path
) -> None:
    other = make_authority(tmp_path / "other", "north")
    code, reasons = connect_and_expect_rejection(
        server, open_channel(server.sites_at, certificates, other / "site-north")
    )
    assert code is grpc.StatusCode.UNAVAILABLE
    assert "certificate is invalid" in reasons[0]
    assert "different CA" in reasons[0]
    assert events.is_empty()


def test_a_site_whose_certificate_has_expired_is_rejected(
    server: SessionServer, events: Recorder, certificates: Path
) -> None:
    make_authority(certificates, "old", days=-1)
    code, reasons = connect_and_expect_rejection(
        server, open_channel(server.sites_at, certificates, certificates / "site-old"), worker="old"
    )
    assert code is grpc.StatusCode.UNAVAILABLE
    assert "expired" in reasons[0]
    assert events.is_empty()


def test_a_server_certificate_is_rejected_for_a_site(
    server: SessionServer, events: Recorder, certificates: Path
) -> None:
    code, reasons = connect_and_expect_rejection(
        server, open_channel(server.sites_at, certificates, certificates / "server")
    )
    assert code is grpc.StatusCode.UNAVAILABLE
    assert "certificate purpose" in reasons[0]
    assert events.is_empty()


def test_an_unlisted_site_is_rejected_with_the_reason(
    server: SessionServer, events: Recorder, certificates: Path, rejections: dict[str, str]
) -> None:
    channel = open_channel(server.sites_at, certificates, certificates / "site-stranger")
    code, reasons = connect_and_expect_rejection(server, channel, worker="stranger")
    assert code is grpc.StatusCode.PERMISSION_DENIED
    assert reasons == [rejections["stranger"]]
    assert "list of sites" in reasons[0]
    assert events.is_empty()


@pytest.mark.parametrize(
    ("hello", "reason"),
    [
        ({"worker": "south"}, "named 'south'"),
        ({"worker": "aggregator-0"}, "named 'aggregator-0'"),
        ({"role": "aggregator"}, "got 'aggregator'"),
        ({"slots": 1000}, "at a time, got 1000"),
        ({"slots": 0}, "at a time, got 0"),
        ({"labels": {"zone": "a" * 5000}}, "4096 bytes"),
        ({"values": ["v"] * 100_000}, "65,536"),
        ({"protocol": 99}, "version 99"),
    ],
    ids=["another site", "the aggregator", "role", "many slots", "no slots", "labels", "values", "protocol"],
)
def test_a_hello_must_match_the_certificate_and_the_site_role(
    server: SessionServer, events: Recorder, certificates: Path, hello: dict[str, Any], reason: str
) -> None:
    channel = open_channel(server.sites_at, certificates, certificates / "site-north")
    code, reasons = connect_and_expect_rejection(server, channel, **hello)
    assert code is grpc.StatusCode.PERMISSION_DENIED
    assert reason in reasons[0]
    assert events.is_empty()


def test_reconnections_are_rate_limited_per_site(
    server: SessionServer, events: Recorder, certificates: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quotas_and_rate_limits, "BURST", 3)
    monkeypatch.setattr(quotas_and_rate_limits, "REFILL_S", 1e6)
    with ExitStack() as stack:
        for site in ("north", "north", "north", "north", "south"):
            channel = open_channel(server.sites_at, certificates, certificates / f"site-{site}")
            stack.enter_context(raw_worker(NO_CREDENTIALS, channel, **{**SITE, "worker": site}))
        joined: list[str] = []
        while "south" not in joined:
            event = events.next()
            joined += [event.peer.worker] if isinstance(event, PeerJoined) else []
    assert joined.count("north") <= 3


def test_sites_and_launched_workers_cannot_share_a_name(
    server: SessionServer, events: Recorder, certificates: Path, north: RawWorker
) -> None:
    events.next()
    with raw_worker(server.endpoint, worker="south"), raw_worker(server.endpoint, worker="north") as launched:
        assert launched.receive() is None
        assert isinstance(events.next(), PeerJoined)
        channel = open_channel(server.sites_at, certificates, certificates / "site-south")
        code, reasons = connect_and_expect_rejection(server, channel, worker="south")
    assert (code, ["south is in use" in reason for reason in reasons]) == (grpc.StatusCode.PERMISSION_DENIED, [True])


def test_one_site_cannot_exhaust_the_connections(server: SessionServer, events: Recorder, certificates: Path) -> None:
    def channel() -> grpc.Channel:
        return open_channel(server.sites_at, certificates, certificates / "site-north")

    with ExitStack() as stack:
        for _ in range(MAX_SITE_CONNECTIONS):
            worker = stack.enter_context(raw_worker(NO_CREDENTIALS, channel(), **SITE, process=b"the same"))
            worker.welcome()
        code, reasons = connect_and_expect_rejection(server, channel(), process=b"the same")
        assert code is grpc.StatusCode.UNAVAILABLE
        assert "'north'" in reasons[0]
        assert "8 connections" in reasons[0]
        south = open_channel(server.sites_at, certificates, certificates / "site-south")
        with raw_worker(NO_CREDENTIALS, south, **{**SITE, "worker": "south"}) as other:
            other.welcome()


@pytest.mark.parametrize("data", [b"GET / HTTP/1.1\r\n\r\n", secrets.token_bytes(500), b""], ids=["http", "noise", "-"])
def test_a_client_without_tls_is_rejected(server: SessionServer, events: Recorder, data: bytes) -> None:
    where = Address.from_text(server.sites_at)
    with capture_logs() as logs, socket.create_connection((where.host, where.port)) as intruder:
        intruder.sendall(data)
        intruder.shutdown(socket.SHUT_WR)
        wait_until(lambda: refusals(logs) != [])
    assert "TLS handshake failed" in refusals(logs)[0] or "disconnected" in refusals(logs)[0]
    assert events.is_empty()


def test_idle_connections_do_not_lock_out_a_site(server: SessionServer, events: Recorder, certificates: Path) -> None:
    where = Address.from_text(server.sites_at)
    with ExitStack() as stack, capture_logs() as logs:
        crowd = [
            stack.enter_context(socket.create_connection((where.host, where.port))) for _ in range(MAX_HANDSHAKES + 20)
        ]
        wait_until(lambda: len(refusals(logs)) == MAX_HANDSHAKES + 20 - MAX_PER_ORIGIN)
        assert {"TLS handshakes" in reason for reason in refusals(logs)} == {True}
        for intruder in crowd:
            intruder.setblocking(False)
        assert [hung_up(intruder) for intruder in crowd] == [True] * (MAX_HANDSHAKES + 20 - MAX_PER_ORIGIN) + [
            False
        ] * MAX_PER_ORIGIN
        channel = open_channel(server.sites_at, certificates, certificates / "site-north")
        with raw_worker(NO_CREDENTIALS, channel, **SITE) as worker:
            assert worker.welcome().run == "r-test"
            assert isinstance(events.next(), PeerJoined)


def hung_up(intruder: socket.socket) -> bool:
    try:
        return intruder.recv(1) == b""
    except BlockingIOError:
        return False


def test_the_unix_socket_still_requires_the_secret(server: SessionServer, events: Recorder) -> None:
    with raw_worker(server.endpoint, None, **SITE) as worker:
        assert worker.receive() is None
    assert events.is_empty()


def test_a_site_rejects_a_server_with_another_ca_or_name(
    server: SessionServer, events: Recorder, certificates: Path, tmp_path: Path
) -> None:
    other = make_authority(tmp_path / "other", "north")
    impostors = [
        open_channel(server.sites_at, other, other / "site-north"),
        open_channel(
            server.sites_at,
            certificates,
            certificates / "site-north",
            ("grpc.ssl_target_name_override", "elsewhere.example"),
        ),
    ]
    for channel in impostors:
        with raw_worker(NO_CREDENTIALS, channel, **SITE) as worker:
            assert worker.receive() is None
            assert worker.error is not None
            assert worker.error.code() is grpc.StatusCode.UNAVAILABLE
    assert events.is_empty()


def test_a_rejected_session_raises_and_an_unreachable_server_is_retried(
    server: SessionServer, certificates: Path, tmp_path: Path
) -> None:
    intruder = load_credentials(certificates, "stranger", server.sites_at, tmp_path / "memory")
    with WorkerSession(intruder, "stranger") as session, pytest.raises(Refused, match="list of sites"):
        session.welcome()
    with socket.create_server((HOST, 0)) as free:
        closed_address = f"{HOST}:{free.getsockname()[1]}"
    north = load_credentials(certificates, "north", closed_address, tmp_path / "memory")
    with (
        WorkerSession(north, "north", patience_s=0.5) as session,
        pytest.raises(EngineGone, match=r"0\.5 s"),
    ):
        session.take()


def test_a_site_waits_for_the_next_engine_at_the_same_address(
    folder: SharedFolder, events: Recorder, certificates: Path, tmp_path: Path
) -> None:
    """Behind a cut proxy the engine's goodbye is lost, as if the engine had been killed."""
    address = Address(HOST, 0)
    proxy: Proxy | None = None
    with ExitStack() as stack:
        for attempt in range(1, 4):
            sites = Sites(address, load_server(certificates / "server", HOST), frozenset({"north"}))
            server = SessionServer("r-test", folder.path, events, heartbeat_s=1.0, sites=sites)
            stack.callback(server.close)
            if proxy is None:
                address, proxy = Address.from_text(server.sites_at), Proxy(server.sites_at)
                stack.callback(proxy.close)
                endpoint = load_credentials(certificates, "north", proxy.address, tmp_path / "memory")
                session = stack.enter_context(WorkerSession(endpoint, "north", patience_s=60))
            proxy.heal()
            events.next().peer.assign([assignment(5, attempt)])
            given = session.take()
            assert given is not None
            session.answer(given, pb.Result(attempt=given.assignment.attempt))
            assert events.next().result.attempt.attempt == attempt
            proxy.cut()
            server.close()
            assert isinstance(events.next(), PeerLeft)


def test_a_disconnected_site_is_reported_as_gone_at_shutdown(
    server: SessionServer, events: Recorder, certificates: Path, tmp_path: Path
) -> None:
    proxy = Proxy(server.sites_at)
    with (
        closing(proxy),
        WorkerSession(load_credentials(certificates, "north", proxy.address, tmp_path / "memory"), "north"),
    ):
        peer = events.next().peer
        proxy.cut()
        wait_until(lambda: peer.stream is None)
        assert events.is_empty()
        server.close()
        assert events.next() == PeerLeft(peer, "the engine has shut down")


def test_shutdown_sends_goodbye_to_sites(server: SessionServer, certificates: Path, tmp_path: Path) -> None:
    endpoint = load_credentials(certificates, "north", server.sites_at, tmp_path / "memory")
    with WorkerSession(endpoint, "north") as session:
        assert session.welcome() is not None
        server.close()
        assert session.take() is None
        assert (session.ended, session.replaced) == ("the engine has shut down", False)


def test_a_site_reconnects_after_a_broken_stream(
    server: SessionServer, events: Recorder, certificates: Path, tmp_path: Path
) -> None:
    proxy = Proxy(server.sites_at)
    try:
        with WorkerSession(
            load_credentials(certificates, "north", proxy.address, tmp_path / "memory"), "north"
        ) as session:
            peer = events.next().peer
            peer.assign([assignment(1)])
            given = session.take()
            assert given is not None
            session.folder.write("1.out", [bytes(3 * CHUNK_BYTES)])
            proxy.cut()
            wait_until(lambda: peer.stream is None)
            session.answer(given, pb.Result(attempt=given.assignment.attempt, outputs={"out": "1.out"}))
            proxy.heal()
            reply = events.next()
            assert (reply.peer, reply.damage) == (peer, "")
    finally:
        proxy.close()


def test_replaced_certificates_apply_to_the_next_connection(
    server: SessionServer, events: Recorder, certificates: Path, tmp_path: Path
) -> None:
    """The new ones are from another CA, so neither end can have kept its old ones."""
    proxy = Proxy(server.sites_at)
    endpoint = load_credentials(certificates, "north", proxy.address, tmp_path / "memory")
    with closing(proxy), WorkerSession(endpoint, "north") as session:
        peer = events.next().peer
        peer.assign([assignment(1)])
        given = session.take()
        assert given is not None
        proxy.cut()
        certificates.rename(tmp_path / "former")
        wait_until(lambda: peer.stream is None)
        make_authority(certificates, "north")
        proxy.heal()
        session.answer(given, pb.Result(attempt=given.assignment.attempt))
        reply = events.next()
        assert (reply.peer, reply.damage) == (peer, "")
        former = open_channel(server.sites_at, certificates, tmp_path / "former" / "site-north")
        assert "different CA" in connect_and_expect_rejection(server, former)[1][0]


def test_the_old_certificates_are_served_while_the_new_ones_are_invalid(
    server: SessionServer, events: Recorder, certificates: Path, tmp_path: Path
) -> None:
    """This happens while only the first of two files has been replaced."""
    other = make_authority(tmp_path / "other", "north")
    shutil.copy(other / "server" / "cert.pem", certificates / "server")
    channel = open_channel(server.sites_at, certificates, certificates / "site-north")
    with capture_logs() as logs, raw_worker(NO_CREDENTIALS, channel, **SITE) as worker:
        assert worker.welcome().run == "r-test"
    assert ["cert.pem" in log["reason"] for log in logs] == [True]


@pytest.mark.parametrize(("exempt", "by_proxy"), [("", True), (HOST, False)], ids=["by proxy", "exempt"])
def test_a_site_uses_the_proxy_from_its_environment(
    server: SessionServer,
    certificates: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    exempt: str,
    by_proxy: bool,
) -> None:
    with connect_proxy() as proxy:
        monkeypatch.setenv("http_proxy", f"http://clinic:secret@{proxy.address}")
        monkeypatch.setenv("no_proxy", exempt)
        with WorkerSession(
            load_credentials(certificates, "north", server.sites_at, tmp_path / "memory"), "north"
        ) as session:
            assert session.welcome() is not None
    as_clinic = f"Basic {b64encode(b'clinic:secret').decode()}"
    assert proxy.requests == [(server.sites_at, as_clinic)] * by_proxy
