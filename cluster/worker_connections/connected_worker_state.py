"""The engine's view of a worker: its assignments, the values it has, and its stream."""

from __future__ import annotations

import asyncio
import mmap
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from math import inf
from typing import NamedTuple

from ripieno._shared.warning_kinds import Warn
from ripieno.cluster.shared_memory import Draft, SharedFolder, SharedMemoryFull, ValueConflict, is_valid_name
from ripieno.cluster.text_sanitizing import sanitize_text
from ripieno.cluster.worker_connections.chunked_tensor_transfer import (
    SMALL_BYTES,
    ChunkAssembler,
    ChunkSize,
    TransferFailed,
    split,
)
from ripieno.cluster.worker_connections.frozen_weight_deduplication import Segments, has_segments
from ripieno.cluster.worker_connections.handshake_validation import MAX_SHOWN_CHARS
from ripieno.cluster.worker_connections.in_flight_request_tracking import Key, get_attempt_key
from ripieno.cluster.worker_connections.quotas_and_rate_limits import UploadQuota
from ripieno.protos import ripieno_pb2 as pb

OPTIMISM = 0.95
"""Discount applied for each skipped upload, so that a link that was slow once is eventually measured again."""


MAX_OUTBOX = 4096
"""Maximum queued messages for a worker. A worker that exceeds it is not reading and is disconnected."""

MAX_UNEXPECTED = 1000
"""Maximum unexpected messages that are ignored on one stream before it is closed."""

MAX_FAILED_TRANSFERS = 64
"""Maximum failed transfers whose reasons are remembered."""

RESULT_BYTES = 1 << 18
"""Maximum size of a site's result message, including metrics and traceback, since it is journaled whole."""


class Stream:
    """One connection of a peer. Runs on the server's thread.

    Args:
        stopped: Returns whether the worker's process is suspended.
        write_now: Sends a message if that is possible immediately, and returns whether it did. Never succeeds over
            gRPC, where the message could overtake chunks.

    Attributes:
        outbox: Messages and values to send; None ends the stream.
        transfers: Values being sent, which later messages may overtake.
        received: Number of results received.
        suspended_checks: Consecutive checks that found the process suspended.
        replied_s: Time of the last keep-alive reply to an upload.
        announced_segments: Number of the engine's segments announced to the worker.
    """

    def __init__(
        self, epoch: int, now_s: float, stopped: Callable[[], bool], write_now: Callable[[pb.ToWorker], bool]
    ) -> None:
        self.epoch, self.last_message_s, self.stopped, self.suspended_checks = epoch, now_s, stopped, 0
        self._write_now = write_now
        self.received = self.unexpected = self.announced_segments = 0
        self.replied_s = -inf
        self.outbox: asyncio.Queue[pb.ToWorker | pb.Transfer | None] = asyncio.Queue()
        self.transfers: asyncio.Queue[pb.Transfer] = asyncio.Queue()
        self.writing = asyncio.Lock()
        self.chunk_size = ChunkSize()
        self.broken = asyncio.Event()
        self.reason = "the connection was lost"

    def put(self, item: pb.ToWorker | pb.Transfer) -> None:
        """Send an item in order. Bypasses an empty outbox, which saves 40 µs."""
        if self.outbox.empty() and isinstance(item, pb.ToWorker) and self._write_now(self.stamp_message(item)):
            return
        if self.outbox.qsize() + self.transfers.qsize() >= MAX_OUTBOX:
            self.end(f"the worker left {MAX_OUTBOX} messages unread")
        else:
            self.outbox.put_nowait(item)

    def stamp_message(self, message: pb.ToWorker) -> pb.ToWorker:
        message.epoch, message.acknowledged = self.epoch, self.received
        return message

    def count_unexpected(self) -> None:
        """Count an unexpected message. A slow network causes a few."""
        self.unexpected += 1
        if self.unexpected > MAX_UNEXPECTED:
            self.end(f"the worker sent more than {MAX_UNEXPECTED} unexpected messages; report this as a bug")

    def end(self, reason: str) -> None:
        """Close the stream immediately, dropping unsent messages."""
        self.reason = reason
        self.broken.set()


class Access(NamedTuple):
    """A worker's transport and trust level.

    Attributes:
        shares: It reads and writes the engine's shared folder.
        local: It uses the Unix socket, which breaks only when its process exits.
        site: The engine did not launch it, so it is restricted to its own work items.
    """

    shares: bool
    local: bool
    site: bool


class Store:
    """The engine's values, shared by all peers.

    Attributes:
        folder: Value storage.
        segments: Recurring byte ranges of the values.
        hosts: The peers that have their own folders, by `Hello.host`.
    """

    def __init__(self, folder: SharedFolder) -> None:
        self.folder, self.segments = folder, Segments()
        self.hosts: defaultdict[str, list[Peer]] = defaultdict(list)


class Peer:
    """One worker process, across its streams.

    `assign`, `cancel`, `discard` and `give_up` are thread-safe and non-blocking. The other methods run on
    the server's thread.

    Attributes:
        shares, local, site: See `Access`.
        interleaves: See the `Hello` message.
        segments: Digests of the segments that the worker has.
    """

    def __init__(self, hello: pb.Hello, store: Store, loop: asyncio.AbstractEventLoop, access: Access) -> None:
        self.worker, self.role, self.slots, self.labels = hello.worker, hello.role, hello.slots, dict(hello.labels)
        self.process, self.interleaves = hello.process, hello.interleaves
        self.shares, self.local, self.site = access
        self.stream: Stream | None = None
        self.grace: asyncio.TimerHandle | None = None  # timeout for its reconnect
        self.leave_reason = ""  # why it left for good
        self.segments: frozenset[bytes] = frozenset()
        self._store, self._folder, self._loop = store, store.folder, loop
        self._assigned: dict[Key, pb.Assignment] = {}
        self._quota = UploadQuota(limited=self.site)
        self._present: set[str] = set()  # values that the worker has or is being sent; unused if it shares our folder
        self._produced: set[str] = set()  # subset of _present: its own outputs
        self._deferred: set[str] = set()  # its outputs for which we have only a placeholder
        self._collecting: dict[str, asyncio.Future[None]] = {}  # deferred outputs being fetched
        self._borrowed: set[str] = set()  # subset of _present: to be linked from a neighbor
        self._upload_errors: dict[str, str] = {}  # reasons for failed uploads, by value
        self._assembler = (
            ChunkAssembler(_allocate_lazily) if self.site else ChunkAssembler(self._allocate, store.segments.kept)
        )
        self._upload_rate = UploadRate()
        self._own_folder = hello.folder
        self._neighbors = store.hosts[hello.host] if hello.host and not (self.site or self.shares) else []
        self._neighbors.append(self)

    def assign(self, items: Sequence[pb.Assignment]) -> None:
        """Send work items and the inputs that the worker lacks. Does nothing if the peer is gone."""
        self.assign_all({self: items})

    @staticmethod
    def assign_all(batches: Mapping[Peer, Sequence[pb.Assignment]]) -> None:
        """Call `assign` for several peers of one server, whose thread is woken only once."""

        def send() -> None:
            for peer, items in batches.items():
                peer._assign(items)

        if batches:
            next(iter(batches))._loop.call_soon_threadsafe(send)

    def cancel(self, attempts: Iterable[Key]) -> None:
        """Ask the worker to skip these attempts. It may still return a finished result."""
        message = pb.ToWorker(cancel=pb.Cancel(attempts=[pb.Attempt(work_id=w, attempt=a) for w, a in attempts]))
        self._loop.call_soon_threadsafe(self._put, message)

    def discard(self, attempts: Iterable[Key]) -> None:
        """Tell the worker that this work is late: it is still timed, but its outputs need not be sent."""
        if not (self.shares or self.site) and self._upload_rate.known:
            late = [pb.Attempt(work_id=work_id, attempt=attempt) for work_id, attempt in attempts]
            self._loop.call_soon_threadsafe(self._put, pb.ToWorker(cancel=pb.Cancel(late=late)))

    def estimate_delay_s(self, result: pb.Result) -> float:
        """Estimate how much later this result would have arrived with its skipped outputs."""
        return self._upload_rate.skip(result.unsent_bytes) if result.unsent_bytes and not self.site else 0.0

    def give_up(self, attempt: Key) -> None:
        """Cancel an attempt and reject its result and outputs from now on."""
        self.cancel([attempt])
        self._loop.call_soon_threadsafe(self._give_up, attempt)

    @property
    def last_message_s(self) -> float | None:
        """The `time.monotonic` of the last message, or None while disconnected. Thread-safe."""
        stream = self.stream
        return None if stream is None else stream.last_message_s

    def relay(self, key: str, value: bytes) -> None:
        """Deliver a value that another worker relayed."""
        self._put(pb.ToWorker(relay=pb.Relay(key=key, value=value)))

    def open(self, stream: Stream, hello: pb.Hello, welcome: pb.Welcome) -> None:
        """Switch to a new stream and resend what was lost since the previous one."""
        if self.stream is not None:
            self.stream.end("the worker opened a new connection")
        if self.grace is not None:
            self.grace.cancel()
        self.stream = stream
        self._present = set(filter(is_valid_name, hello.values)) | self._produced if welcome.resumed else set()
        self._borrowed.clear()
        self._upload_rate.interrupt()
        held = {get_attempt_key(attempt) for attempt in hello.held}
        if self.interleaves:
            welcome.interleaves = True
        if self.interleaves and welcome.resumed:
            arrived = filter(None, map(self._get_transfer, self._quota.list_sent()))
            welcome.received.extend([*arrived, *self._assembler.progress])
            welcome.settled.extend(attempt for attempt in hello.held if get_attempt_key(attempt) not in self._assigned)
        self._put(pb.ToWorker(welcome=welcome))
        self.fetch(hello.awaited if welcome.resumed else ())
        for name in self._collecting:
            self._put(pb.ToWorker(fetch=pb.Fetch(name=name)))
        self._send([item for key, item in self._assigned.items() if key not in held])

    def fetch(self, wanted: Iterable[pb.Transfer]) -> None:
        """Send these values from their offsets on, if they are inputs of the worker's work items."""
        inputs = {input_.value for item in self._assigned.values() for input_ in item.inputs}
        for progress in wanted:
            name = progress.name
            if name in self._present and name not in self._borrowed:
                continue  # already in transit
            self._borrowed.discard(name)
            if name in inputs:
                self._present.add(name)
                self._put(progress)
            elif is_valid_name(name):
                self._release([name])

    async def split(self, stream: Stream, progress: pb.Transfer) -> AsyncIterator[pb.Chunk]:
        """Yield a value's chunks, skipping segments that the worker has. Stops if the value is released."""
        name = progress.name
        try:
            value = self._folder.read(name)
        except KeyError:  # already released, so the work item that reads it is obsolete
            self._release([name])
            return
        found = await asyncio.to_thread(self._store.segments.find, value) if has_segments(value) else ()
        self._announce_segments()
        known = [segment for segment in found if segment.digest in self.segments]
        for chunk in split(name, value, progress.offset, known, stream.chunk_size):
            if self.interleaves and name not in self._present:
                return
            yield chunk

    def collect(self, names: Collection[str]) -> list[asyncio.Future[None]]:
        """Fetch the deferred outputs among `names`. Each future completes when its value arrives or is lost."""
        wanted = sorted(name for name in self._deferred if name in names)
        for name in wanted:
            if name not in self._collecting:
                self._collecting[name] = self._loop.create_future()
                self._put(pb.ToWorker(fetch=pb.Fetch(name=name)))
        return [self._collecting[name] for name in wanted]

    def close(self) -> None:
        """Release the state of a peer that is gone."""
        self._neighbors.remove(self)
        self._assembler.forget()
        self._end_deferral(list(self._deferred))

    def leave(self, reason: str, replaced: bool = False) -> None:
        """Send Goodbye and ignore everything further from this process."""
        self.leave_reason = self.leave_reason or reason
        self._put(pb.ToWorker(goodbye=pb.Goodbye(reason=reason, replaced=replaced)))
        if self.stream is not None:
            self.stream.reason = reason
            self.stream.outbox.put_nowait(None)

    def answered(self, result: pb.Result) -> str | None:
        """Record a result. Return None if it is a duplicate or unexpected, else the error in its values or ""."""
        if self.stream is not None:
            self.stream.received += 1
        if self._assigned.pop(get_attempt_key(result.attempt), None) is None:
            if self.stream is not None:
                self.stream.count_unexpected()
            return None
        return self._check_output_names(result) if self.shares else self._settle_result(result)

    async def take(self, stream: Stream, chunk: pb.Chunk) -> None:
        """Store an uploaded chunk, or remember the error for the result that names the value."""
        if chunk.name in self._collecting:
            self._take_deferred(chunk)
            return
        if chunk.offset == 0 and not self._quota.is_expected(
            chunk.name
        ):  # usually a resend for a result already counted
            stream.count_unexpected()
        try:
            if chunk.offset == 0:
                self._check_upload(chunk)
            self._upload_rate.observe(chunk, self._loop.time())
            draft = self._assembler.add(chunk)
            if draft is not None:
                if chunk.size_bytes <= SMALL_BYTES:
                    self._folder.publish(chunk.name, draft)
                else:
                    await asyncio.to_thread(self._publish, chunk.name, draft)
                self._present.add(chunk.name)
                self._produced.add(chunk.name)
        except (TransferFailed, ValueConflict, SharedMemoryFull, OSError) as error:
            if self._quota.is_expected(chunk.name) and len(self._upload_errors) < MAX_FAILED_TRANSFERS:
                self._upload_errors.setdefault(chunk.name, str(error))

    def _allocate(self, size_bytes: int) -> Draft:
        return self._folder.draft(size_bytes, together=size_bytes > SMALL_BYTES)  # `replace` needs a file

    def _take_deferred(self, chunk: pb.Chunk) -> None:
        """Replace a placeholder with the real bytes. On failure the placeholder stays."""
        try:
            if (draft := self._assembler.add(chunk)) is None:
                return
            self._folder.replace(chunk.name, draft)
        except (TransferFailed, SharedMemoryFull, OSError) as error:
            Warn.RECOVERED.emit("value_not_collected", worker=self.worker, value=chunk.name, reason=str(error))
        self._end_deferral([chunk.name])

    def _end_deferral(self, names: Collection[str]) -> None:
        self._deferred.difference_update(names)
        for name in self._collecting.keys() & names:
            self._collecting.pop(name).set_result(None)

    def _publish(self, name: str, draft: Draft) -> None:
        self._folder.publish(name, draft)
        if not self.site and has_segments(draft.buffer):
            with suppress(KeyError):
                self._store.segments.find(self._folder.read(name))

    def _get_transfer(self, name: str) -> pb.Transfer | None:
        """Return the transfer state of a fully uploaded output, or None."""
        size_bytes = self._size_bytes(name)
        return pb.Transfer(name=name, offset=size_bytes) if size_bytes else None

    def _check_upload(self, chunk: pb.Chunk) -> None:
        """Raise Damaged if this upload is not allowed, or SharedMemoryFull if it does not fit."""
        if reason := self._quota.explain_rejection(chunk.name, chunk.size_bytes):
            raise TransferFailed(chunk.name, reason)
        self._folder.require_free_bytes(chunk.size_bytes)

    def _settle_result(self, result: pb.Result) -> str:
        """Return the errors in a result's values, and remove uploads that no valid result uses."""
        work_id = result.attempt.work_id
        wanted = [] if result.HasField("failure") else list(result.outputs.values())
        errors = [self._check_output_names(result), *(self._upload_errors.pop(name, "") for name in wanted)]
        if self.site and result.ByteSize() > RESULT_BYTES:
            errors.append(f"the result message has {result.ByteSize():,} bytes; the limit is {RESULT_BYTES:,}")
        self._settle(work_id, () if any(errors) else wanted)
        if not (any(errors) or self.site):
            self._deferred.update(name for name in result.deferred if name in wanted)
        return "; ".join(filter(None, errors))

    def _settle(self, work_id: int, wanted: Collection[str]) -> None:
        """Remove a work item's uploads except `wanted`, unless another attempt is outstanding."""
        if all(key[0] != work_id for key in self._assigned):
            unwanted = self._quota.settle(work_id, wanted)
            self._folder.remove(unwanted)
            if stale := self._present.intersection(unwanted):  # a retry may store other bytes under these names
                self._release(stale)
            for name in unwanted:
                self._upload_errors.pop(name, None)
                self._assembler.forget(name)

    def _give_up(self, attempt: Key) -> None:
        if self._assigned.pop(attempt, None) is not None and not self.shares:
            self._settle(attempt[0], ())

    def _check_output_names(self, result: pb.Result) -> str:
        """Return an error unless each output is named "<work id>.<output>" and has arrived."""
        if result.HasField("failure"):
            return ""
        work_id = result.attempt.work_id
        for output, name in result.outputs.items():
            if name != f"{work_id}.{output}" or not is_valid_name(name):
                return (
                    f"the worker sent data named {sanitize_text(name, MAX_SHOWN_CHARS)}, which is not an output of "
                    f"work item {work_id}"
                )
            if name not in self._folder and name not in self._upload_errors:
                return (
                    f"the worker reported a result before uploading its output {sanitize_text(name, MAX_SHOWN_CHARS)}"
                )
        return ""

    def _assign(self, items: Sequence[pb.Assignment]) -> None:
        self._assigned.update((get_attempt_key(item.attempt), item) for item in items)
        if not self.shares:
            for item in items:
                self._quota.add(item.attempt.work_id, sum(self._size_bytes(input_.value) for input_ in item.inputs))
        self._send(items)

    def _send(self, items: Sequence[pb.Assignment]) -> None:
        """Send work items: before their inputs if the worker interleaves, otherwise after them."""
        incoming = [] if self.shares else self._sync_values({input_.value for item in items for input_ in item.inputs})
        work = [pb.ToWorker(assignments=pb.Assignments(items=items, incoming=incoming))] if items else []
        values = [pb.Transfer(name=value.name) for value in incoming if not value.folder]
        ordered: list[pb.ToWorker | pb.Transfer] = [*work, *values] if self.interleaves else [*values, *work]
        for item in ordered:
            self._put(item)

    def _sync_values(self, wanted: set[str]) -> list[pb.Incoming]:
        """Release the worker's copies of removed values, and return the inputs that it lacks."""
        if deleted := [name for name in self._present if name not in self._folder]:
            self._release(deleted)
        self._announce_segments()
        incoming = [pb.Incoming(name=name, folder=self._find_lender(name)) for name in sorted(wanted - self._present)]
        self._present.update(value.name for value in incoming)
        self._borrowed.update(value.name for value in incoming if value.folder)
        return incoming

    def _announce_segments(self) -> None:
        """Announce new segments, which the worker then need not upload."""
        digests = list(self._store.segments.kept)
        if (
            self.interleaves
            and not self.site
            and self.stream is not None
            and len(digests) > self.stream.announced_segments
        ):
            self.stream.announced_segments = len(digests)
            self._put(pb.ToWorker(segments=pb.Segments(digests=digests)))

    def _find_lender(self, name: str) -> str:
        """Return the folder of a worker on the same host that has the value or is receiving it; "" if there is none."""
        holders = [peer for peer in self._neighbors if name in peer._present and peer.stream is not None]
        return min(holders, key=lambda peer: name in peer._borrowed)._own_folder if holders else ""

    def _release(self, names: Collection[str]) -> None:
        self._put(pb.ToWorker(release=pb.Release(names=names)))
        self._present.difference_update(names)
        self._borrowed.difference_update(names)
        self._produced.difference_update(names)
        self._end_deferral(names)

    def _size_bytes(self, name: str) -> int:
        with suppress(KeyError):  # already released
            return self._folder.size_bytes(name)
        return 0

    def _put(self, item: pb.ToWorker | pb.Transfer) -> None:
        if self.stream is not None:
            self.stream.put(item)


def _allocate_lazily(size_bytes: int) -> Draft:
    """Allocate memory that costs nothing until written, since a site may announce bytes that it never sends."""
    return Draft(memoryview(mmap.mmap(-1, size_bytes) if size_bytes > SMALL_BYTES else bytearray(size_bytes)), None)


class UploadRate:
    """Upload rate, measured between the chunks of the latest multi-chunk value."""

    def __init__(self) -> None:
        self._s_per_byte: float | None = None
        self._name, self._started_s, self._bytes = "", 0.0, 0

    @property
    def known(self) -> bool:
        return self._s_per_byte is not None

    def observe(self, chunk: pb.Chunk, now_s: float) -> None:
        """Record a chunk that has just arrived."""
        if chunk.offset and chunk.name == self._name:
            self._bytes += len(chunk.data) + chunk.copy.size_bytes
            self._s_per_byte = (now_s - self._started_s) / max(self._bytes, 1)
        elif len(chunk.data) < chunk.size_bytes:
            self._name, self._started_s, self._bytes = chunk.name, now_s, 0

    def interrupt(self) -> None:
        """Ignore the time until the next chunk, because the stream broke."""
        self._name = ""

    def skip(self, size_bytes: int) -> float:
        """Return the estimated duration of a skipped upload of this size."""
        if self._s_per_byte is None:
            return 0.0
        self._s_per_byte *= OPTIMISM
        return size_bytes * self._s_per_byte
