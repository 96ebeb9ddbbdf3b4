"""A worker as the engine sees it: what it was given, which values it has, and the stream it is reached by."""

from __future__ import annotations

import asyncio
import mmap
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from math import inf
from typing import NamedTuple

import structlog

from cluster.plain import plain
from cluster.sessions.allowance import Allowance
from cluster.sessions.chunks import SMALL_BYTES, ChunkSize, Damaged, Joiner, split
from cluster.sessions.hello import SHOWN
from cluster.sessions.ledger import Key, key_of
from cluster.sessions.segments import Segments, has_segments
from cluster.sessions.upload_rate import UploadRate
from cluster.shared_memory import Draft, OtherBytes, SharedFolder, SharedMemoryFull, can_name
from protos import ripieno_pb2 as pb

log = structlog.get_logger(__name__)

OUTBOX = 4096
"""Messages that may wait for a worker; one that lets more pile up does not read, and is let go."""

SENSELESS = 1000
"""Messages without sense that are passed over on one stream; who says more is let go."""

DAMAGED = 64
"""Of so many values it is remembered why they did not arrive."""

RESULT_BYTES = 1 << 18
"""A site's result may be so large, figures and traceback together: it is journalled whole."""


class Stream:
    """One connection of a peer. Belongs to the server's thread.

    outbox: messages and values; None ends the stream. transfers: values whose turn has come, and that later messages
    may pass. received: results, so far. stopped: whether the worker's process is seen not to run. looks: how often in a
    row. write_now: sends a message if that can be done at once, and says whether it did; never over gRPC, the only
    carrier of chunks, which it could pass. replied_s: when the worker was last told that its chunks arrive.
    told_segments: how many of the engine's segments it was told of.
    """

    def __init__(
        self, epoch: int, now_s: float, stopped: Callable[[], bool], write_now: Callable[[pb.ToWorker], bool]
    ) -> None:
        self.epoch, self.heard_s, self.stopped, self.looks = epoch, now_s, stopped, 0
        self._write_now = write_now
        self.received = self.senseless = self.told_segments = 0
        self.replied_s = -inf
        self.outbox: asyncio.Queue[pb.ToWorker | pb.Transfer | None] = asyncio.Queue()
        self.transfers: asyncio.Queue[pb.Transfer] = asyncio.Queue()
        self.writing = asyncio.Lock()
        self.chunk_size = ChunkSize()
        self.broken = asyncio.Event()
        self.reason = "its stream broke"

    def put(self, item: pb.ToWorker | pb.Transfer) -> None:
        """Sends it after all before it; without the way through the outbox, which costs 40 µs, where that is empty."""
        if self.outbox.empty() and isinstance(item, pb.ToWorker) and self._write_now(self.stamped(item)):
            return
        if self.outbox.qsize() + self.transfers.qsize() >= OUTBOX:
            self.end(f"it left {OUTBOX} messages unread")
        else:
            self.outbox.put_nowait(item)

    def stamped(self, message: pb.ToWorker) -> pb.ToWorker:
        message.epoch, message.acknowledged = self.epoch, self.received
        return message

    def pass_over(self) -> None:
        """Counts a message without sense, which a slow network explains now and then."""
        self.senseless += 1
        if self.senseless > SENSELESS:
            self.end(f"it sent more than {SENSELESS} messages that make no sense")

    def end(self, reason: str) -> None:
        """At once, whatever is still to be sent."""
        self.reason = reason
        self.broken.set()


class Access(NamedTuple):
    """How a worker is reached, and what it is trusted with.

    shares: it reads and writes the engine's shared folder. local: it came through the unix socket, which breaks only
    with its process. site: nobody here launched it, so it is held to what it was given.
    """

    shares: bool
    local: bool
    site: bool


class Store:
    """The engine's values, as all its peers share them.

    Attributes:
        folder: Where the values are.
        segments: Their recurring byte ranges.
        hosts: The peers with folders of their own, by `Hello.host`.
    """

    def __init__(self, folder: SharedFolder) -> None:
        self.folder, self.segments = folder, Segments()
        self.hosts: defaultdict[str, list[Peer]] = defaultdict(list)


class Peer:
    """One process of a worker, through all its streams.

    `assign`, `cancel` and `discard` may be called from any thread and return at once; the server does the rest.
    shares, local, site: see Access. interleaves: see `Hello`. segments: digests of those that it has.
    """

    def __init__(self, hello: pb.Hello, store: Store, loop: asyncio.AbstractEventLoop, access: Access) -> None:
        self.worker, self.role, self.slots, self.labels = hello.worker, hello.role, hello.slots, dict(hello.labels)
        self.process, self.interleaves = hello.process, hello.interleaves
        self.shares, self.local, self.site = access
        self.stream: Stream | None = None
        self.grace: asyncio.TimerHandle | None = None  # ends the wait for its next stream
        self.leaving = ""  # why it will not be back
        self.segments: frozenset[bytes] = frozenset()
        self._store, self._folder, self._loop = store, store.folder, loop
        self._given: dict[Key, pb.Assignment] = {}
        self._allowance = Allowance(limited=self.site)
        self._has: set[str] = set()  # values in its own folder or on their way there, if it does not share ours
        self._made: set[str] = set()  # of those: its own outputs
        self._deferred: set[str] = set()  # of its outputs: we have only a placeholder
        self._collecting: dict[str, asyncio.Future[None]] = {}  # of those: asked for
        self._borrowed: set[str] = set()  # of those: it was told to take them from a neighbour
        self._damage: dict[str, str] = {}  # values that did not arrive as they were sent: why
        self._joiner = Joiner(_allocate_lazily) if self.site else Joiner(self._allocate, store.segments.kept)
        self._upload_rate = UploadRate()
        self._own_folder = hello.folder
        self._neighbours = store.hosts[hello.host] if hello.host and not (self.site or self.shares) else []
        self._neighbours.append(self)

    def assign(self, items: Sequence[pb.Assignment]) -> None:
        """Gives work, with the inputs that the worker lacks before it. To a peer that is gone: nothing happens."""
        self._loop.call_soon_threadsafe(self._assign, items)

    def cancel(self, attempts: Iterable[Key]) -> None:
        """Asks the worker to leave work undone; the answer may still be a finished result."""
        message = pb.ToWorker(cancel=pb.Cancel(attempts=[pb.Attempt(work_id=w, attempt=a) for w, a in attempts]))
        self._loop.call_soon_threadsafe(self._put, message)

    def discard(self, attempts: Iterable[Key]) -> None:
        """Tell the worker that this work is late: it is still timed, but its outputs need not be sent."""
        if not (self.shares or self.site) and self._upload_rate.known:
            late = [pb.Attempt(work_id=work_id, attempt=attempt) for work_id, attempt in attempts]
            self._loop.call_soon_threadsafe(self._put, pb.ToWorker(cancel=pb.Cancel(late=late)))

    def estimate_delay_s(self, result: pb.Result) -> float:
        """The server's: how much later this result would have come with the outputs that were left out."""
        return self._upload_rate.skip(result.unsent_bytes) if result.unsent_bytes and not self.site else 0.0

    def give_up(self, attempt: Key) -> None:
        """Cancels an attempt whose answer, and the values with it, will not be taken any more."""
        self.cancel([attempt])
        self._loop.call_soon_threadsafe(self._give_up, attempt)

    @property
    def heard_s(self) -> float | None:
        """When its last message arrived, by `time.monotonic`; None while its stream is broken. For any thread."""
        stream = self.stream
        return None if stream is None else stream.heard_s

    def relay(self, key: str, value: bytes) -> None:
        """The server's: deliver what another worker relayed."""
        self._put(pb.ToWorker(relay=pb.Relay(key=key, value=value)))

    def open(self, stream: Stream, hello: pb.Hello, welcome: pb.Welcome) -> None:
        """The server's: speaks through this stream from now on, and gives again what got lost between two."""
        if self.stream is not None:
            self.stream.end("the worker opened another one")
        if self.grace is not None:
            self.grace.cancel()
        self.stream = stream
        self._has = set(filter(can_name, hello.values)) | self._made if welcome.resumed else set()
        self._borrowed.clear()
        self._upload_rate.interrupt()
        held = {key_of(attempt) for attempt in hello.held}
        if self.interleaves:
            welcome.interleaves = True
        if self.interleaves and welcome.resumed:
            arrived = filter(None, map(self._progress, self._allowance.list_sent()))
            welcome.received.extend([*arrived, *self._joiner.progress])
            welcome.settled.extend(attempt for attempt in hello.held if key_of(attempt) not in self._given)
        self._put(pb.ToWorker(welcome=welcome))
        self.fetch(hello.awaited if welcome.resumed else ())
        for name in self._collecting:
            self._put(pb.ToWorker(fetch=pb.Fetch(name=name)))
        self._send([item for key, item in self._given.items() if key not in held])

    def fetch(self, wanted: Iterable[pb.Transfer]) -> None:
        """The server's: send these values from their offsets on, as far as they are inputs of the worker's work."""
        inputs = {given.value for item in self._given.values() for given in item.inputs}
        for progress in wanted:
            name = progress.name
            if name in self._has and name not in self._borrowed:
                continue  # it is on its way
            self._borrowed.discard(name)
            if name in inputs:
                self._has.add(name)
                self._put(progress)
            elif can_name(name):
                self._release([name])

    async def split(self, stream: Stream, progress: pb.Transfer) -> AsyncIterator[pb.Chunk]:
        """The server's: yield the chunks of a value, without segments that the worker has, until it is released."""
        name = progress.name
        try:
            value = self._folder.read(name)
        except KeyError:  # let go meanwhile, so nobody waits for the work that was to read it
            self._release([name])
            return
        found = await asyncio.to_thread(self._store.segments.find, value) if has_segments(value) else ()
        self._tell_segments()
        known = [segment for segment in found if segment.digest in self.segments]
        for chunk in split(name, value, progress.offset, known, stream.chunk_size):
            if self.interleaves and name not in self._has:
                return
            yield chunk

    def collect(self, names: Collection[str]) -> list[asyncio.Future[None]]:
        """The server's: ask for its deferred outputs among these. Each future ends when one has come or cannot come."""
        wanted = sorted(name for name in self._deferred if name in names)
        for name in wanted:
            if name not in self._collecting:
                self._collecting[name] = self._loop.create_future()
                self._put(pb.ToWorker(fetch=pb.Fetch(name=name)))
        return [self._collecting[name] for name in wanted]

    def close(self) -> None:
        """The server's: it is gone."""
        self._neighbours.remove(self)
        self._joiner.forget()
        self._end_deferral(list(self._deferred))

    def leave(self, reason: str, replaced: bool = False) -> None:
        """The server's: says goodbye; nothing that comes from this process counts any more."""
        self.leaving = self.leaving or reason
        self._put(pb.ToWorker(goodbye=pb.Goodbye(reason=reason, replaced=replaced)))
        if self.stream is not None:
            self.stream.reason = reason
            self.stream.outbox.put_nowait(None)

    def answered(self, result: pb.Result) -> str | None:
        """The server's: notes a result. None: a repeat, or an answer to nothing; else what is wrong with its values."""
        if self.stream is not None:
            self.stream.received += 1
        if self._given.pop(key_of(result.attempt), None) is None:
            if self.stream is not None:
                self.stream.pass_over()
            return None
        return self._misnamed(result) if self.shares else self._settled(result)

    async def take(self, stream: Stream, chunk: pb.Chunk) -> None:
        """The server's: keeps a value that came in chunks, or why it cannot be kept, for the result that names it."""
        if chunk.name in self._collecting:
            self._take_deferred(chunk)
            return
        if chunk.offset == 0 and not self._allowance.owed(chunk.name):  # of an answer that was counted, as a rule
            stream.pass_over()
        try:
            if chunk.offset == 0:
                self._require_welcome(chunk)
            self._upload_rate.observe(chunk, self._loop.time())
            draft = self._joiner.add(chunk)
            if draft is not None:
                if chunk.size_bytes <= SMALL_BYTES:
                    self._folder.publish(chunk.name, draft)
                else:
                    await asyncio.to_thread(self._publish, chunk.name, draft)
                self._has.add(chunk.name)
                self._made.add(chunk.name)
        except (Damaged, OtherBytes, SharedMemoryFull, OSError) as error:
            if self._allowance.owed(chunk.name) and len(self._damage) < DAMAGED:
                self._damage.setdefault(chunk.name, str(error))

    def _allocate(self, size_bytes: int) -> Draft:
        return self._folder.draft(size_bytes, together=size_bytes > SMALL_BYTES)  # with a file, for `replace`

    def _take_deferred(self, chunk: pb.Chunk) -> None:
        """Put the real bytes in the placeholder's place. If they cannot be had, the placeholder stays."""
        try:
            if (draft := self._joiner.add(chunk)) is None:
                return
            self._folder.replace(chunk.name, draft)
        except (Damaged, SharedMemoryFull, OSError) as error:
            log.warning("value_not_collected", worker=self.worker, value=chunk.name, reason=str(error))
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

    def _progress(self, name: str) -> pb.Transfer | None:
        """Of an output that has arrived whole."""
        size_bytes = self._size_bytes(name)
        return pb.Transfer(name=name, offset=size_bytes) if size_bytes else None

    def _require_welcome(self, chunk: pb.Chunk) -> None:
        """Raises Damaged, SharedMemoryFull: this value is not wanted here, or there is no room for it."""
        if reason := self._allowance.objection(chunk.name, chunk.size_bytes):
            raise Damaged(chunk.name, reason)
        self._folder.require_room(chunk.size_bytes)

    def _settled(self, result: pb.Result) -> str:
        """What is wrong with the values of a result; what was sent and is no part of a good one is let go."""
        work_id = result.attempt.work_id
        wanted = [] if result.HasField("failure") else list(result.outputs.values())
        wrong = [self._misnamed(result), *(self._damage.pop(name, "") for name in wanted)]
        if self.site and result.ByteSize() > RESULT_BYTES:
            wrong.append(f"the result itself has {result.ByteSize():,} bytes, and {RESULT_BYTES:,} are allowed")
        self._settle(work_id, () if any(wrong) else wanted)
        if not (any(wrong) or self.site):
            self._deferred.update(name for name in result.deferred if name in wanted)
        return "; ".join(filter(None, wrong))

    def _settle(self, work_id: int, wanted: Collection[str]) -> None:
        """Lets go of all but these values of it, unless another attempt is owed."""
        if all(key[0] != work_id for key in self._given):
            unwanted = self._allowance.settle(work_id, wanted)
            self._folder.remove(unwanted)
            if stale := self._has.intersection(unwanted):  # another attempt may give other bytes under these names
                self._release(stale)
            for name in unwanted:
                self._damage.pop(name, None)
                self._joiner.forget(name)

    def _give_up(self, attempt: Key) -> None:
        if self._given.pop(attempt, None) is not None and not self.shares:
            self._settle(attempt[0], ())

    def _misnamed(self, result: pb.Result) -> str:
        """What is wrong with the names of a result's values: each is "<work id>.<output>", and is there."""
        if result.HasField("failure"):
            return ""
        work_id = result.attempt.work_id
        for output, name in result.outputs.items():
            if name != f"{work_id}.{output}" or not can_name(name):
                return f"value {plain(name, SHOWN)} is no output of work {work_id}"
            if name not in self._folder and name not in self._damage:
                return f"value {plain(name, SHOWN)} did not come before the result"
        return ""

    def _assign(self, items: Sequence[pb.Assignment]) -> None:
        self._given.update((key_of(item.attempt), item) for item in items)
        if not self.shares:
            for item in items:
                self._allowance.give(item.attempt.work_id, sum(self._size_bytes(given.value) for given in item.inputs))
        self._send(items)

    def _send(self, items: Sequence[pb.Assignment]) -> None:
        """Give work. A worker that interleaves gets it before its inputs, any other after them."""
        incoming = [] if self.shares else self._bring({given.value for item in items for given in item.inputs})
        work = [pb.ToWorker(assignments=pb.Assignments(items=items, incoming=incoming))] if items else []
        values = [pb.Transfer(name=value.name) for value in incoming if not value.folder]
        ordered: list[pb.ToWorker | pb.Transfer] = [*work, *values] if self.interleaves else [*values, *work]
        for item in ordered:
            self._put(item)

    def _bring(self, wanted: set[str]) -> list[pb.Incoming]:
        """Lets the worker's own folder follow ours: what we let go it may let go. Returns what it lacks."""
        if gone := [name for name in self._has if name not in self._folder]:
            self._release(gone)
        self._tell_segments()
        incoming = [pb.Incoming(name=name, folder=self._find_lender(name)) for name in sorted(wanted - self._has)]
        self._has.update(value.name for value in incoming)
        self._borrowed.update(value.name for value in incoming if value.folder)
        return incoming

    def _tell_segments(self) -> None:
        """Tell the worker what it need not upload, if there is news."""
        digests = list(self._store.segments.kept)
        if self.interleaves and not self.site and self.stream is not None and len(digests) > self.stream.told_segments:
            self.stream.told_segments = len(digests)
            self._put(pb.ToWorker(segments=pb.Segments(digests=digests)))

    def _find_lender(self, name: str) -> str:
        """Return the folder of a worker on the same host that has the value or is receiving it; "" if there is none."""
        holders = [peer for peer in self._neighbours if name in peer._has and peer.stream is not None]
        return min(holders, key=lambda peer: name in peer._borrowed)._own_folder if holders else ""

    def _release(self, names: Collection[str]) -> None:
        self._put(pb.ToWorker(release=pb.Release(names=names)))
        self._has.difference_update(names)
        self._borrowed.difference_update(names)
        self._made.difference_update(names)
        self._end_deferral(names)

    def _size_bytes(self, name: str) -> int:
        with suppress(KeyError):  # let go meanwhile
            return self._folder.size_bytes(name)
        return 0

    def _put(self, item: pb.ToWorker | pb.Transfer) -> None:
        if self.stream is not None:
            self.stream.put(item)


def _allocate_lazily(size_bytes: int) -> Draft:
    """Return room that costs nothing until it is written to: a site may announce bytes that it never sends."""
    return Draft(memoryview(mmap.mmap(-1, size_bytes) if size_bytes > SMALL_BYTES else bytearray(size_bytes)), None)
