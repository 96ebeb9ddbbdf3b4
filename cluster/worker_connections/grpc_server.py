"""The engine's side of all sessions: authenticates workers, sends work items, and reports results."""

from __future__ import annotations

import asyncio
import hmac
import secrets
from collections.abc import Callable, Collection, Coroutine
from contextlib import suppress
from itertools import count
from pathlib import Path
from threading import Thread
from typing import Any, Protocol

import grpc

from ripieno._shared.warning_kinds import Warn
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.cluster.text_sanitizing import MAX_REASON_CHARS, sanitize_text
from ripieno.cluster.worker_connections.addresses_and_credentials import SessionCredentials
from ripieno.cluster.worker_connections.connected_worker_state import Access, Peer, Store, Stream
from ripieno.cluster.worker_connections.federated_site_authentication import DECLINED, HEARTBEAT_S, Sites
from ripieno.cluster.worker_connections.frozen_weight_deduplication import MAX_SEGMENTS
from ripieno.cluster.worker_connections.grpc_settings import (
    FRAMES_FILE,
    PROTOCOL,
    REPLIES,
    SERVER_NAME,
    SOCKET_FILE,
    TOKEN_FILE,
    make_connection_options,
    make_host_token,
)
from ripieno.cluster.worker_connections.handshake_validation import MAX_SHOWN_CHARS, check_hello
from ripieno.cluster.worker_connections.quotas_and_rate_limits import StreamRateLimit
from ripieno.cluster.worker_connections.self_signed_certificate import make_certificate
from ripieno.cluster.worker_connections.tls_proxy import TlsProxy
from ripieno.cluster.worker_connections.unix_socket_transport import ServerFrames, StreamRejected
from ripieno.protos import ripieno_pb2 as pb
from ripieno.protos.ripieno_pb2_grpc import SessionsServicer, add_SessionsServicer_to_server

GRACE_S = 5.0
"""Time that a launched worker gets to reconnect over TCP; for sites see `federated_site_authentication.GRACE_S`.
A Unix socket breaks only when its process exits, so it gets none.
"""

MAX_MISSED_HEARTBEATS = 5
"""Heartbeats that a worker may miss. They are sent from Python, which a C extension can block for a while."""

STREAMS = 8  # per connection; a worker needs one
HELLO_S = 10.0
CLOSE_S = 2.0
SUSPENDED_CHECKS = 3
"""Consecutive checks, two per heartbeat, after which a suspended local process counts as lost."""


class Listener(Protocol):
    """Receiver of session events. Called on the server's thread; must not block or raise.

    For each peer the order is `joined`, its results, then `left`.
    """

    def joined(self, peer: Peer) -> None: ...

    def answered(self, peer: Peer, result: pb.Result, damage: str) -> None:
        """Report a result, at most once per attempt. `damage` is the error in its values, normally ""."""

    def left(self, peer: Peer, reason: str) -> None: ...


class SessionServer:
    """Server for the workers of one run. Runs on its own thread until `close`.

    Args:
        folder: Path of the run's existing `SharedFolder`, which also holds the Unix sockets.
        heartbeat_s: Interval between heartbeats.
        host: Name or address at which to serve other hosts over TLS, or "".
        sites: The sites that may connect, or None.

    Attributes:
        endpoint: Connection details for launched workers.
        sites_at: The host:port that sites connect to, or "".
        foreign: Count of ignored messages from other epochs.

    Raises:
        OSError: The address cannot be bound.

    Cost: An empty round trip to 4 workers takes 0.65 ms with frames and 2.3 ms with gRPC over a Unix socket, on 2
        cores.
    """

    def __init__(
        self,
        run: str,
        folder: Path,
        listener: Listener,
        *,
        heartbeat_s: float,
        host: str = "",
        sites: Sites | None = None,
    ) -> None:
        self._listener, self._heartbeat_s, self._sites = listener, heartbeat_s, sites
        self._folder = SharedFolder(folder, create=False)
        self._store = Store(self._folder)
        self._secret = secrets.token_hex(32)
        self._token = make_host_token(self._secret)
        (folder / TOKEN_FILE).write_bytes(self._token)
        self._epochs = count(1 + secrets.randbits(48))  # increasing, and distinct between engines
        self._peers: dict[str, Peer] = {}
        self._rate_limit = StreamRateLimit()
        self._closing = False
        self._proxy: TlsProxy | None = None
        self._streams: set[asyncio.Task[None]] = set()  # local streams
        self.foreign, self.sites_at = 0, ""
        self._endpoint = SessionCredentials(
            run, self._secret, str(folder / SOCKET_FILE), str(folder), heartbeat_s=heartbeat_s
        )
        self._frames = str(folder / FRAMES_FILE)
        self._loop = asyncio.new_event_loop()
        self._thread = Thread(target=self._loop.run_forever, name="sessions", daemon=True)
        self._thread.start()
        try:
            self.endpoint = self._wait_for(self._start(host))
        except BaseException:
            self._stop_thread()
            raise

    def dismiss(self, worker: str, reason: str) -> None:
        """Send Goodbye to a worker and treat it as gone. Thread-safe."""
        with suppress(RuntimeError):  # already closed, which sent Goodbye
            self._loop.call_soon_threadsafe(self._dismiss, worker, reason)

    def collect(self, names: Collection[str]) -> None:
        """Replace the placeholders of deferred outputs among `names` by their bytes. Call from another thread.

        Blocks until each has arrived or its worker is gone, in which case the placeholder stays.
        """
        asyncio.run_coroutine_threadsafe(self._collect(names), self._loop).result()

    async def _collect(self, names: Collection[str]) -> None:
        await asyncio.gather(*(future for peer in self._peers.values() for future in peer.collect(names)))

    def close(self) -> None:
        """Send Goodbye to all workers and stop listening. Takes at most CLOSE_S."""
        if self._loop.is_closed():
            return
        self._wait_for(self._stop())
        self._stop_thread()
        for file in (self._endpoint.socket, self._frames):
            Path(file).unlink(missing_ok=True)

    async def _start(self, host: str) -> SessionCredentials:
        ping_s = max(self._heartbeat_s, HEARTBEAT_S) if self._sites is not None else self._heartbeat_s
        options = [*make_connection_options(ping_s), ("grpc.max_concurrent_streams", STREAMS)]
        self._server = grpc.aio.server(options=options)
        add_SessionsServicer_to_server(_Servicer(self._serve), self._server)
        self._server.add_insecure_port(f"unix:{self._endpoint.socket}")
        credentials = self._endpoint
        if host:
            key, certificate = make_certificate(SERVER_NAME)
            port = self._server.add_secure_port(f"{host}:0", grpc.ssl_server_credentials([(key, certificate)]))
            credentials = SessionCredentials(
                credentials.run,
                credentials.secret,
                credentials.socket,
                credentials.folder,
                f"{host}:{port}",
                certificate.decode(),
                credentials.heartbeat_s,
            )
        if self._sites is not None:
            proxy = TlsProxy(self._sites, self._endpoint.socket)
            self.sites_at = await proxy.open()
            self._proxy = proxy
        await self._server.start()
        self._local = await self._loop.create_unix_server(lambda: ServerFrames(self._accept_local), self._frames)
        self._watch = asyncio.create_task(self._watch_for_silence())
        return credentials

    async def _stop(self) -> None:
        self._closing = True
        self._watch.cancel()
        for peer in list(self._peers.values()):
            peer.leave("the engine has shut down")
        self._local.close()
        if self._streams:
            await asyncio.wait(self._streams, timeout=CLOSE_S)
        await self._server.stop(CLOSE_S)
        if self._proxy is not None:
            await self._proxy.close()
        for peer in list(self._peers.values()):  # peers that were already disconnected
            self._forget(peer, peer.leave_reason)

    def _wait_for(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(timeout=10 * CLOSE_S)

    def _stop_thread(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(CLOSE_S)
        self._loop.close()

    def _accept_local(self, frames: ServerFrames) -> None:
        task = self._loop.create_task(self._serve_local(frames))
        self._streams.add(task)
        task.add_done_callback(self._streams.discard)

    async def _serve_local(self, frames: ServerFrames) -> None:
        try:
            with suppress(StreamRejected):
                await self._serve(frames)
        finally:
            frames.close()

    async def _serve(self, context: Any) -> None:
        """Serve one stream, from Hello to its end."""
        site = self._proxy.identify_site(context.peer()) if self._proxy is not None else ""
        hello = await self._accept_hello(context, site)
        peer, resumed = self._get_or_create_peer(hello, context, site)
        stopped = getattr(context, "stopped", lambda: False)
        write_now = getattr(context, "write_now", lambda message: False)
        stream = Stream(next(self._epochs), self._loop.time(), stopped, write_now)
        peer.open(stream, hello, self._make_welcome(peer, resumed))
        if not resumed:
            self._peers[hello.worker] = peer
            self._listener.joined(peer)
        tasks = [
            asyncio.create_task(self._read(peer, stream, context)),
            asyncio.create_task(self._write(peer, stream, context)),
            asyncio.create_task(self._transfer(peer, stream, context)),
            asyncio.create_task(stream.broken.wait()),
        ]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        finally:
            for task in tasks:
                task.cancel()
            self._handle_stream_end(peer, stream)

    async def _accept_hello(self, context: Any, site: str) -> pb.Hello:
        """Return a stream's Hello if it is accepted; otherwise log the reason and abort the call."""
        try:
            message = await asyncio.wait_for(context.read(), HELLO_S)
        except TimeoutError:
            message = grpc.aio.EOF
        hello = pb.Hello() if message is grpc.aio.EOF else message.hello
        if site:
            await self._throttle_site(site)
        reason = sanitize_text(check_hello(hello) or self._authorize_hello(hello, site), MAX_REASON_CHARS)
        if reason:
            Warn.REFUSED.emit(
                "session_refused",
                worker=sanitize_text(hello.worker, MAX_SHOWN_CHARS),
                peer=site or context.peer(),
                reason=reason,
            )
            if site and self._sites is not None and not self._closing:
                self._sites.refused(site, reason)
            resumes = site and self._closing  # an interrupted run resumes at the same address
            await context.abort(grpc.StatusCode.UNAVAILABLE if resumes else grpc.StatusCode.PERMISSION_DENIED, reason)
        return hello

    async def _throttle_site(self, site: str) -> None:
        try:
            await asyncio.sleep(self._rate_limit.begin(site, self._loop.time()))
        except asyncio.CancelledError:
            self._rate_limit.give_up(site)
            raise

    def _authorize_hello(self, hello: pb.Hello, site: str) -> str:
        """Return why a Hello is rejected, or "". `site` is the name in the client certificate, or ""."""
        if self._closing:
            return "the engine has shut down"
        if hello.protocol != PROTOCOL:
            return (
                f"the worker uses protocol version {hello.protocol}, but the run's main process uses {PROTOCOL}; "
                "install the same Ripieno version on both machines"
            )
        if site and self._sites is not None:
            if reason := self._sites.explain_rejection(site, hello):
                return reason
        elif hello.run != self._endpoint.run:
            return (
                f"the worker belongs to run {hello.run!r}, but this is run {self._endpoint.run!r}; "
                "stop the worker if it is left over from an earlier run"
            )
        elif not hmac.compare_digest(hello.secret.encode(), self._secret.encode()):
            return (
                "the worker's secret (its authentication token) is not the one that this run issued; "
                "stop the worker if it is left over from an earlier run"
            )
        if hello.slots < 1:
            return "the worker offers 0 slots"
        known = self._peers.get(hello.worker)
        if known is not None and known.site != bool(site):
            return f"the name {hello.worker} is in use by a {'site' if known.site else 'launched worker'}"
        if known is not None and known.process != hello.process and hello.last_epoch:
            return f"a newer process is connected as {hello.worker}"
        return ""

    def _make_welcome(self, peer: Peer, resumed: bool) -> pb.Welcome:
        if not peer.site or self._sites is None:
            return pb.Welcome(resumed=resumed)
        return pb.Welcome(
            resumed=resumed, run=self._endpoint.run, settings=self._sites.settings, heartbeat_s=self._heartbeat_s
        )

    def _get_or_create_peer(self, hello: pb.Hello, context: Any, site: str) -> tuple[Peer, bool]:
        """Return (existing peer, True) on a reconnect, else (new peer, False), replacing any of that name."""
        known = self._peers.get(hello.worker)
        if known is not None and known.process == hello.process and not known.leave_reason:
            return known, True
        self._dismiss(hello.worker, f"another process connected as {hello.worker}", replaced=True)
        shares = not site and hmac.compare_digest(hello.host_token, self._token)
        local = not site and context.peer().startswith("unix:")
        return Peer(hello, self._store, self._loop, Access(shares, local, site=bool(site))), False

    async def _read(self, peer: Peer, stream: Stream, context: Any) -> None:
        if isinstance(context, ServerFrames):
            await context.dispatch_to(lambda message: self._handle_worker_message(peer, stream, message))
            return
        while (message := await context.read()) is not grpc.aio.EOF:
            if message.epoch == stream.epoch and message.WhichOneof("body") == "chunk":
                stream.last_message_s = self._loop.time()
                if peer.interleaves and stream.last_message_s - stream.replied_s > self._heartbeat_s / REPLIES:
                    stream.replied_s = stream.last_message_s
                    stream.put(pb.ToWorker(heartbeat=pb.Heartbeat()))
                await peer.take(stream, message.chunk)
            elif not self._handle_worker_message(peer, stream, message):
                return

    def _handle_worker_message(self, peer: Peer, stream: Stream, message: pb.FromWorker) -> bool:
        """Handle any message but a chunk. Return False if it ends the stream."""
        stream.last_message_s = self._loop.time()
        if message.epoch != stream.epoch:
            self.foreign += 1
            if not stream.unexpected:
                Warn.REFUSED.emit(
                    "foreign_message_ignored", worker=peer.worker, epoch=message.epoch, current=stream.epoch
                )
            stream.count_unexpected()
            return True
        body = message.WhichOneof("body")
        if body == "result":
            damage = peer.answered(message.result)
            if damage is not None and (delay_s := peer.estimate_delay_s(message.result)):
                self._loop.call_later(delay_s, self._report_late, peer, message.result, damage)
            elif damage is not None:
                self._listener.answered(peer, message.result, damage)
        elif body == "fetch":
            peer.fetch([pb.Transfer(name=message.fetch.name)])
        elif body == "segments":
            peer.segments = frozenset(message.segments.digests[:MAX_SEGMENTS])
        elif body == "goodbye":
            reason = sanitize_text(message.goodbye.reason, MAX_REASON_CHARS)
            peer.leave_reason = f"the worker disconnected: {reason}"
            if peer.site and self._sites is not None and reason.startswith(DECLINED):
                Warn.REFUSED.emit("site_declined", worker=peer.worker, reason=reason.removeprefix(DECLINED))
                self._sites.refused(peer.worker, reason)
            return False
        elif body == "relay" and not peer.site:
            for worker in message.relay.workers:
                if (recipient := self._peers.get(worker)) is not None and not recipient.site:
                    recipient.relay(message.relay.key, message.relay.value)
        elif body != "heartbeat":
            stream.count_unexpected()
        return True

    def _report_late(self, peer: Peer, result: pb.Result, damage: str) -> None:
        """Report a result with skipped outputs at the time it would have arrived with them, for the quorum."""
        if self._peers.get(peer.worker) is peer:
            self._listener.answered(peer, result, damage)

    async def _write(self, peer: Peer, stream: Stream, context: Any) -> None:
        while (item := await stream.outbox.get()) is not None:
            if isinstance(item, pb.Transfer) and peer.interleaves:
                stream.transfers.put_nowait(item)
            elif isinstance(item, pb.Transfer):
                await self._push(item, peer, stream, context)
            else:
                async with stream.writing:
                    await context.write(stream.stamp_message(item))

    async def _transfer(self, peer: Peer, stream: Stream, context: Any) -> None:
        """Send values concurrently with `_write`, whose messages go between two chunks."""
        while True:
            await self._push(await stream.transfers.get(), peer, stream, context)

    async def _push(self, progress: pb.Transfer, peer: Peer, stream: Stream, context: Any) -> None:
        async for chunk in peer.split(stream, progress):
            async with stream.writing:
                await context.write(stream.stamp_message(pb.ToWorker(chunk=chunk)))

    async def _watch_for_silence(self) -> None:
        while True:
            due_s = self._loop.time() + self._heartbeat_s / 2
            await asyncio.sleep(self._heartbeat_s / 2)
            cutoff_s = (
                due_s - MAX_MISSED_HEARTBEATS * self._heartbeat_s
            )  # time in which this loop was blocked does not count
            for stream in [peer.stream for peer in self._peers.values() if peer.stream is not None]:
                stream.suspended_checks = stream.suspended_checks + 1 if stream.stopped() else 0
                if stream.suspended_checks == SUSPENDED_CHECKS:
                    stream.end("the worker process is suspended")
                elif stream.last_message_s < cutoff_s:
                    stream.end(f"no heartbeat for {MAX_MISSED_HEARTBEATS * self._heartbeat_s:g} s")

    def _dismiss(self, worker: str, reason: str, replaced: bool = False) -> None:
        peer = self._peers.get(worker)
        if peer is not None:
            peer.leave(reason, replaced)
            self._forget(peer, reason)

    def _handle_stream_end(self, peer: Peer, stream: Stream) -> None:
        if peer.stream is not stream:  # it has already reconnected
            return
        peer.stream = None
        if peer.local or peer.leave_reason:
            self._forget(peer, peer.leave_reason or stream.reason)
        else:
            grace_s = self._sites.grace_s if peer.site and self._sites is not None else GRACE_S
            reason = f"{stream.reason}; no reconnect within {grace_s:g} s"
            peer.grace = self._loop.call_later(grace_s, self._forget, peer, reason)

    def _forget(self, peer: Peer, reason: str) -> None:
        if self._peers.get(peer.worker) is peer:
            del self._peers[peer.worker]
            peer.close()
            self._listener.left(peer, reason)


class _Servicer(SessionsServicer):
    def __init__(self, serve: Callable[[Any], Coroutine[Any, Any, None]]) -> None:
        self._serve = serve

    async def Session(self, request_iterator: Any, context: Any) -> None:  # noqa: N802 (gRPC method name)
        await self._serve(context)
