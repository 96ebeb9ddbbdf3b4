"""The worker's side of a session: receives work items, sends results, and reconnects."""

from __future__ import annotations

import secrets
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, suppress
from pathlib import Path
from threading import Condition, Event, Thread
from time import monotonic
from typing import Protocol, Self

import grpc

from ripieno.cluster.shared_memory import SharedFolder
from ripieno.cluster.shared_memory_cleanup import reap
from ripieno.cluster.worker_connections.addresses_and_credentials import Refused, SessionCredentials
from ripieno.cluster.worker_connections.chunked_tensor_transfer import SMALL_BYTES, ChunkSize, split
from ripieno.cluster.worker_connections.grpc_settings import (
    FRAMES_FILE,
    PROTOCOL,
    REPLIES,
    open_channel,
    read_host_token,
)
from ripieno.cluster.worker_connections.in_flight_request_tracking import Ledger, ReceivedWork
from ripieno.cluster.worker_connections.outgoing_grpc_stream import Uplink
from ripieno.cluster.worker_connections.tensor_downloads import Downloads, identify_host
from ripieno.cluster.worker_connections.unix_socket_transport import ClientFrames
from ripieno.protos import ripieno_pb2 as pb
from ripieno.protos.ripieno_pb2_grpc import SessionsStub

BACKOFF_S = (0.05, 0.1, 0.2, 0.5, 1.0)
"""Delays between connection attempts; the last one repeats."""

RECONNECT_TIMEOUT_S = 30.0
"""Default time for which an unreachable engine is retried."""

CLOSE_S = 2.0
NOTHING: Mapping[str, bytes] = {}
CANCELLED = pb.Failure(cause="cancelled", message="cancelled before it started")


class Outbox(Protocol):
    """Destination of the current stream's messages. None ends the stream."""

    def put(self, messages: Iterable[pb.FromWorker] | None) -> None: ...


class EngineGone(Exception):
    """The worker could not reach its engine within the retry period."""

    def __init__(self, worker: str, tried_s: float, last: str) -> None:
        super().__init__(worker, tried_s, last)
        self.worker, self.tried_s, self.last = worker, tried_s, last

    def __str__(self) -> str:
        return (
            f"worker {self.worker} could not reach the engine (the run's main process) for {self.tried_s:g} s and is "
            f"exiting: {self.last}. Check that the run is still running and reachable from this machine."
        )


class WorkerSession:
    """One worker's session with an engine, across reconnects.

    Work survives a broken stream: the worker reports the work items it holds and resends unacknowledged results, and
    the engine drops duplicates. If the engine does not know this process, the worker forgets everything it held.
    Transfers resume where they stopped, and small messages overtake them in both directions.

    Thread-safe. Streams and heartbeats have their own threads, so a busy worker still sends heartbeats.

    Args:
        share: False behaves as on a host without access to the engine's shared memory.
        patience_s: Time for which an unreachable engine is retried.
        tell: Called on the session's thread with a message when the connection is lost or restored.

    Attributes:
        worker: The worker's name.
        folder: Value storage: the engine's shared folder, or the worker's own if that is inaccessible.
        foreign: Count of ignored messages from other epochs.
        on_control: Called on the session's thread with control items, which `take` does not return. Must not block.
            Pass it to the constructor if they can come before the worker's first result.
        on_relay: Called on the session's thread with what another worker passed to `relay`. Must not block.
        ended: The reason why the session ended, or "".
        replaced: The session ended because another process connected under this name.
    """

    def __init__(
        self,
        endpoint: SessionCredentials,
        worker: str,
        *,
        role: str = "worker",
        slots: int = 1,
        labels: Mapping[str, str] | None = None,
        share: bool = True,
        patience_s: float = RECONNECT_TIMEOUT_S,
        report: Callable[[str], None] = lambda message: None,
        on_control: Callable[[ReceivedWork], None] = lambda received: None,
    ) -> None:
        self._endpoint, self.worker, self._patience_s, self._report = endpoint, worker, patience_s, report
        self._heartbeat_s = endpoint.heartbeat_s
        process = secrets.token_bytes(8)
        token = read_host_token(endpoint) if share else b""
        self._shares = bool(token)
        own = Path(f"{endpoint.folder}-{worker}-{process.hex()}")
        reap(own.parent, f"{Path(endpoint.folder).name}-")
        folder = Path(endpoint.folder) if self._shares else own
        self.folder = SharedFolder(folder, create=not self._shares, writer=process.hex(), scratch=True)
        self._hello = pb.Hello(
            protocol=PROTOCOL,
            run=endpoint.run,
            secret=endpoint.secret,
            worker=worker,
            process=process,
            role=role,
            slots=slots,
            labels=labels or {},
            host_token=token,
            interleaves=True,
            host="" if self._shares or endpoint.own_files else identify_host(own),
            folder="" if self._shares or endpoint.own_files else str(own),
        )
        self.foreign = 0
        self.on_control = on_control
        self.on_relay: Callable[[str, bytes], None] = lambda key, value: None
        self._changed = Condition()  # guards all below
        self._ledger = Ledger()
        self._latest: ReceivedWork | None = None  # the item taken last
        self._jobs: deque[tuple[Callable[[], None], Callable[[], bool]]] = deque()
        self._is_job_interrupted: Callable[[], bool] | None = None  # while a job runs
        self._outbox: Outbox = Uplink()  # outgoing messages of the current stream
        self._epoch = 0  # epoch of the current stream; 0 until its Welcome arrives
        self._stream_welcome = pb.Welcome()  # Welcome message of the current stream
        self._downloads = Downloads(self.folder, self._changed, self._fetch, self._dispatch)
        self._chunk_size = ChunkSize()
        self._engine_segments: frozenset[bytes] = frozenset()
        self._announced_segments = 0  # segments announced to the engine on this stream
        self._last_heartbeat_s = 0.0  # when the latest heartbeat was sent
        self._placeholders: dict[str, bytes] = {}  # placeholders that the engine gets for values kept here
        self._ended: Exception | str = ""
        self._welcome: pb.Welcome | None = None  # Welcome message of the first stream
        self.replaced = False
        self._closing = Event()
        self._threads = [Thread(target=target, daemon=True) for target in (self._connect, self._heartbeat_loop)]
        for thread in self._threads:
            thread.start()

    @property
    def ended(self) -> str:
        with self._changed:
            return str(self._ended)

    def welcome(self) -> pb.Welcome | None:
        """Wait for the engine's first Welcome. Returns None and raises like `take`."""
        with self._changed:
            self._changed.wait_for(lambda: self._ended or self._welcome)
            if isinstance(self._ended, Exception):
                raise self._ended
            return None if self._ended else self._welcome

    def take(self) -> ReceivedWork | None:
        """Wait for the next work item. Returns None after the engine's Goodbye or `close`.

        Raises:
            Refused: The engine rejected this worker.
            EngineGone: The engine is unreachable.
        """
        while True:
            with self._changed:
                self._is_job_interrupted = job = None  # a job may keep tensors alive
                self._changed.wait_for(lambda: self._ended or self._jobs or self._can_take())
                if isinstance(self._ended, Exception):
                    raise self._ended
                if self._ended:
                    return None
                if self._can_take():
                    self._latest = self._ledger.take()
                    return self._latest
                job, self._is_job_interrupted = self._jobs.popleft()
            job()

    def post_job(self, job: Callable[[], None], interrupted: Callable[[], bool]) -> None:
        """Have `take` run a job of the worker's own while it has no work item, with this in place of `interrupted`."""
        with self._changed:
            self._jobs.append((job, interrupted))
            self._changed.notify_all()

    @property
    def current(self) -> ReceivedWork:
        """The work item that `take` returned last."""
        assert self._latest is not None
        return self._latest

    def interrupted(self) -> bool:
        """Return whether the current work item was cancelled or its engine was replaced."""
        with self._changed:
            if self._is_job_interrupted is not None:
                return self._is_job_interrupted()
            return self._latest is not None and self._ledger.is_unwanted(self._latest)

    def is_cancelled(self, received: ReceivedWork) -> bool:
        """Return the same for a control item."""
        with self._changed:
            return self._ledger.is_unwanted(received)

    def damage(self, name: str) -> str:
        """Return why the download of a value failed, or ""."""
        with self._changed:
            return self._downloads.damage.get(name, "")

    def answer(self, received: ReceivedWork, result: pb.Result, placeholders: Mapping[str, bytes] = NOTHING) -> None:
        """Send a result, with retries, without blocking. Its output values must be in `folder`.

        Args:
            placeholders: Bytes by value name, sent to an engine that cannot read `folder`. The real value stays here
                until it is released. The engine can fetch those named in `result.deferred`; small ones are sent
                immediately.
        """
        for name in () if self._shares else result.outputs.values():
            with suppress(KeyError):  # removed when a new engine took over
                value = self.folder.read(name)
                self._downloads.segments.find(value)  # hashes new ones here, not on the stream's thread
                if name in result.deferred and len(value) <= SMALL_BYTES:
                    result.deferred.remove(name)
                    placeholders = {other: data for other, data in placeholders.items() if other != name}
        with self._changed:
            if self._ledger.answer(received, result):
                self._placeholders.update({} if self._shares else placeholders)
                self._send(result)
            elif not self._shares:
                self.folder.remove(result.outputs.values())  # the work item came from a previous engine

    def relay(self, workers: Iterable[str], key: str, value: bytes) -> None:
        """Send a small value to other workers through the engine. It is lost if a stream is broken."""
        self._post(pb.FromWorker(relay=pb.Relay(workers=workers, key=key, value=value)))

    def send_heartbeat(self) -> None:
        self._last_heartbeat_s = monotonic()
        self._post(pb.FromWorker(heartbeat=pb.Heartbeat()))

    def _post(self, message: pb.FromWorker) -> None:
        with self._changed:
            if self._epoch:
                message.epoch = self._epoch
                self._outbox.put([message])

    def close(self, reason: str = "done") -> None:
        """Send Goodbye after all results, and remove the worker's own folder. Takes at most CLOSE_S."""
        with self._changed:
            if self._epoch:
                self._put_in_order([pb.FromWorker(epoch=self._epoch, goodbye=pb.Goodbye(reason=reason))])
            self._outbox.put(None)
        self._end(reason)
        try:
            for thread in self._threads:
                thread.join(CLOSE_S / len(self._threads))
        finally:
            self.folder.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def _end(self, reason: Exception | str) -> None:
        with self._changed:
            self._ended = self._ended or reason
            self._closing.set()
            self._changed.notify_all()

    def _connect(self) -> None:
        try:
            self._keep_connected()
        except Exception as error:  # a bug, but `take` must not block forever
            self._end(error)

    def _keep_connected(self) -> None:
        """Reconnect until either side ends the session."""
        pauses_s, lost_s = iter(BACKOFF_S), monotonic()
        while not self._closing.is_set():
            before = self._hello.last_epoch
            last = self._run_stream()
            if self._hello.last_epoch != before:
                pauses_s, lost_s = iter(BACKOFF_S), monotonic()
                if not self._closing.is_set():
                    self._report(
                        f"lost the connection to the run's main process ({last}); retrying for {self._patience_s:g} s"
                    )
            pause_s = next(pauses_s, BACKOFF_S[-1])
            if monotonic() + pause_s - lost_s > self._patience_s:
                self._end(EngineGone(self.worker, self._patience_s, last))
            self._closing.wait(pause_s)

    def _heartbeat_loop(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self._epoch or self._ended)  # Welcome may set the interval
        while not self._closing.wait(self._heartbeat_s):
            self.send_heartbeat()

    def _run_stream(self) -> str:
        """Run one stream from Hello to its end, and return why it ended."""
        return self._run_unix_stream() if self._shares else self._run_grpc_stream()

    def _run_unix_stream(self) -> str:
        try:
            frames = ClientFrames(str(Path(self._endpoint.folder) / FRAMES_FILE))
        except OSError as error:
            return str(error)
        with closing(frames):
            with self._changed:
                self._outbox = frames
                frames.put([self._make_hello()])
            try:
                for message in frames:
                    if not self._epoch and message.WhichOneof("body") == "goodbye":
                        self._end(Refused(self.worker, message.goodbye.reason))
                    else:
                        self._receive(message)
            finally:
                with self._changed:
                    self._epoch = 0
        return "the engine closed the stream"

    def _run_grpc_stream(self) -> str:
        outbox = Uplink()
        try:
            channel = open_channel(self._endpoint)
        except OSError as error:  # a site's certificate is being replaced
            return str(error)
        with self._changed:
            self._outbox = outbox
            outbox.put([self._make_hello()])
        with channel:
            call = SessionsStub(channel).Session(iter(outbox))
            try:
                for message in call:
                    self._receive(message)
                return "the engine closed the stream"
            except grpc.RpcError as error:
                if error.code() is grpc.StatusCode.PERMISSION_DENIED:
                    self._end(Refused(self.worker, error.details() or "no reason was given"))
                return error.details() or str(error.code())
            finally:
                with self._changed:
                    self._epoch = 0
                outbox.put(None)
                call.cancel()

    def _make_hello(self) -> pb.FromWorker:
        del self._hello.held[:], self._hello.values[:], self._hello.awaited[:]
        self._hello.held.extend(self._ledger.list_held())
        if not self._shares:
            self._hello.values.extend(sorted(self._downloads.known))
            self._hello.awaited.extend(self._downloads.restart())
        return pb.FromWorker(hello=self._hello)

    def _receive(self, message: pb.ToWorker) -> None:
        body = message.WhichOneof("body")
        if body == "chunk" and message.epoch == self._epoch:
            if monotonic() - self._last_heartbeat_s > self._heartbeat_s / REPLIES:
                self.send_heartbeat()
            self._downloads.add(message.chunk, announced=self._stream_welcome.interleaves)
            return
        with self._changed:
            if body == "welcome":
                self._handle_welcome(message)
            elif message.epoch != self._epoch:
                self.foreign += 1
            else:
                acknowledged = self._ledger.acknowledge(message.acknowledged)
                if not self._shares:
                    self._downloads.known.update(name for result in acknowledged for name in result.outputs.values())
                self._handle_message(message, body)
            self._dispatch()

    def _can_take(self) -> bool:
        received = self._ledger.upcoming
        return received is not None and self._downloads.is_ready(received.assignment)

    def _dispatch(self) -> None:
        """Dispatch the work items whose inputs have arrived, and announce new segments to the engine."""
        digests = list(self._downloads.segments.kept)
        if len(digests) > self._announced_segments and self._stream_welcome.interleaves:
            self._announced_segments = len(digests)
            self._post(pb.FromWorker(segments=pb.Segments(digests=digests)))
        for received in self._ledger.pop_control(self._downloads.is_ready):
            self.on_control(received)
        self._changed.notify_all()

    def _fetch(self, name: str) -> None:
        self._post(pb.FromWorker(fetch=pb.Fetch(name=name)))

    def _handle_welcome(self, message: pb.ToWorker) -> None:
        self._welcome = self._welcome or message.welcome
        if (message.welcome.run, message.welcome.settings) != (self._welcome.run, self._welcome.settings):
            self._end(f"the server now serves a different run: {message.welcome.run}")
            return
        if self._hello.last_epoch:
            known = "resuming the session" if message.welcome.resumed else "starting a new session"
            self._report(f"reconnected to the engine; {known}")
        self._heartbeat_s = message.welcome.heartbeat_s or self._heartbeat_s
        self._epoch = self._hello.last_epoch = message.epoch
        self._stream_welcome, self._chunk_size = message.welcome, ChunkSize()
        self._engine_segments, self._announced_segments = frozenset(), 0
        if not message.welcome.resumed:
            self._downloads.clear()
            self._placeholders.clear()
            if not self._shares:
                self.folder.remove(self.folder.names())
        for result in self._ledger.welcome(message.welcome.resumed):
            self._send(result, resend=True)

    def _handle_message(self, message: pb.ToWorker, body: str | None) -> None:
        is_site = bool(self._endpoint.own_files)  # its server must not name files to link, or values to upload
        if body == "assignments":
            for incoming in message.assignments.incoming if is_site else ():
                incoming.folder = ""
            self._downloads.expect(message.assignments.incoming)
            self._ledger.enqueue(message.assignments.items)
        elif body == "fetch" and not is_site:
            self._put_in_order(self._upload_deferred(self._epoch, message.fetch.name))
        elif body == "segments":
            self._engine_segments = frozenset(message.segments.digests)
        elif body == "relay":
            self.on_relay(message.relay.key, message.relay.value)
        elif body == "cancel":
            self._ledger.mark_late(message.cancel.late)
            for received in self._ledger.cancel(message.cancel.attempts):
                self.answer(received, pb.Result(attempt=received.assignment.attempt, failure=CANCELLED))
        elif body == "release":
            self.folder.remove(message.release.names)
            self._downloads.release(message.release.names)
            for name in message.release.names:
                self._placeholders.pop(name, None)
        elif body == "goodbye":
            self.replaced = message.goodbye.replaced
            self._end(message.goodbye.reason)

    def _put_in_order(self, messages: Iterable[pb.FromWorker]) -> None:
        """Send messages after everything before them, values included."""
        (self._outbox.put_bulk if isinstance(self._outbox, Uplink) else self._outbox.put)(messages)

    def _send(self, result: pb.Result, resend: bool = False) -> None:
        """Send a result, preceded by its values unless memory is shared. `resend` means after a reconnect."""
        if not self._epoch:
            return
        values = {} if self._shares else self._read_outputs(result)
        received = {progress.name: progress.offset for progress in self._stream_welcome.received} if resend else {}
        if not self._shares and (not self._stream_welcome.interleaves or sum(map(len, values.values())) > SMALL_BYTES):
            self._put_in_order(self._upload(self._epoch, result, values, received))
            return
        for name, value in values.items():
            self._outbox.put(pb.FromWorker(epoch=self._epoch, chunk=chunk) for chunk in split(name, value))
        self._send_result(result)

    def _send_result(self, result: pb.Result) -> None:
        self._ledger.mark_sent(result)
        self._outbox.put([pb.FromWorker(epoch=self._epoch, result=result)])

    def _read_outputs(self, result: pb.Result) -> dict[str, memoryview]:
        """Return the bytes to upload for each output."""
        values = {}
        for name in () if result.attempt in self._stream_welcome.settled else sorted(result.outputs.values()):
            with suppress(KeyError):  # already released, so no longer needed
                values[name] = (
                    memoryview(self._placeholders[name]) if name in self._placeholders else self.folder.read(name)
                )
        return values

    def _upload(
        self, epoch: int, result: pb.Result, values: Mapping[str, memoryview], received: Mapping[str, int]
    ) -> Iterator[pb.FromWorker]:
        """Lazily yield the chunks that the engine lacks, then send the result.

        If the work item turns out to be late, the remaining chunks are skipped and the result has no outputs.
        """
        unsent_bytes = sum(map(len, values.values()))
        for chunk in self._split_outputs(values, received):
            if self._ledger.is_late(result.attempt):
                break
            yield pb.FromWorker(epoch=epoch, chunk=chunk)
            unsent_bytes -= len(chunk.data) + chunk.copy.size_bytes
        else:
            unsent_bytes = 0
        with self._changed:
            if epoch != self._epoch:
                return
            if unsent_bytes:
                self.folder.remove(result.outputs.values())
                for name in result.outputs.values():
                    self._placeholders.pop(name, None)
                result.ClearField("outputs")
                result.unsent_bytes = unsent_bytes
            self._send_result(result)

    def _upload_deferred(self, epoch: int, name: str) -> Iterator[pb.FromWorker]:
        with suppress(KeyError):  # already released, which also ends the engine's wait
            for chunk in split(name, self.folder.read(name), size=self._chunk_size):
                yield pb.FromWorker(epoch=epoch, chunk=chunk)

    def _split_outputs(self, values: Mapping[str, memoryview], received: Mapping[str, int]) -> Iterator[pb.Chunk]:
        for name, value in values.items():
            start = received.get(name, 0)
            if not start or start < len(value):
                found = self._downloads.segments.find(value) if self._engine_segments else ()
                known = [segment for segment in found if segment.digest in self._engine_segments]
                yield from split(name, value, start, known, self._chunk_size)
