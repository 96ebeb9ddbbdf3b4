"""MessagePack serialization of journal records, with type checks on decoding.

A record, or an event within an event batch, is `[tag, [field, …]]`, with fields in NamedTuple order. A round trip
preserves values and types: floats bit for bit (including NaN, infinities and -0.0), and an int or bool in a float field
keeps its type. Sequences inside Json come back as lists.
"""

from typing import Any, TypeAlias

import msgspec

from ripieno.orchestrator.engine.core.messages import Event, EventBatch, Failure, Joined, Left, Order, Result
from ripieno.orchestrator.engine.journal.records import Ended, Kept, Record, Resumed, Snapshot, Started

_Number: TypeAlias = bool | int | float

# Indexed by tag. Tags are part of the format, so append new kinds. Result is listed field by field: decoding it as the
# NamedTuple would turn an int metric into a float and change a decision's `why` on replay.
_EVENTS: tuple[tuple[type[Event], msgspec.msgpack.Decoder[Any]], ...] = (
    (
        Result,
        msgspec.msgpack.Decoder(
            tuple[int, int, str, dict[str, str], dict[str, _Number], _Number, _Number, Failure | None]
        ),
    ),
    (Joined, msgspec.msgpack.Decoder(Joined)),
    (Left, msgspec.msgpack.Decoder(Left)),
    (
        Result,  # with a report
        msgspec.msgpack.Decoder(
            tuple[int, int, str, dict[str, str], dict[str, _Number], _Number, _Number, Failure | None, bytes]
        ),
    ),
)


class _StoredBatch(msgspec.Struct, array_like=True, gc=False):
    now_s: _Number
    events: list[tuple[int, msgspec.Raw]]
    decisions: str = ""  # absent in the first release
    stop: str = ""  # written only if set
    drain: bool = False  # likewise
    choices: dict[str, list[Any]] = {}  # likewise
    orders: tuple[Order, ...] = ()  # likewise
    failure: str = ""  # likewise


_BATCH_TAG, _REPORT_TAG = 0, 3
_RECORDS: tuple[tuple[type[Record], msgspec.msgpack.Decoder[Any]], ...] = (
    (EventBatch, msgspec.msgpack.Decoder(_StoredBatch)),
    (Started, msgspec.msgpack.Decoder(Started)),
    (Snapshot, msgspec.msgpack.Decoder(Snapshot)),
    (Resumed, msgspec.msgpack.Decoder(Resumed)),
    (Ended, msgspec.msgpack.Decoder(Ended)),
    (Kept, msgspec.msgpack.Decoder(Kept)),
)
_EVENT_TAGS = {kind: tag for tag, (kind, _) in enumerate(_EVENTS[:_REPORT_TAG])}
_RECORD_TAGS = {kind: tag for tag, (kind, _) in enumerate(_RECORDS)}
_encoder = msgspec.msgpack.Encoder()
_envelope = msgspec.msgpack.Decoder(tuple[int, msgspec.Raw])


def encode(record: Record) -> bytes:
    """Serialize one record.

    Raises:
        TypeError, OverflowError, UnicodeEncodeError: A value would not survive a round trip: a non-JSON object, an int
        beyond 64 bits, or a lone surrogate.

    Cost: 1.5 µs for a batch of 8 results.
    """
    if isinstance(record, EventBatch):
        events = [  # a Result without a report keeps the eight fields that every release reads
            (_REPORT_TAG, event) if type(event) is Result and event.report else (_EVENT_TAGS[type(event)], event[:8])
            for event in record.events
        ]
        fields = (record.now_s, events, record.decisions)
        rare: tuple[Any, ...] = record[3:]
        if not any(rare):
            rare = ()
        while rare and not rare[-1]:
            rare = rare[:-1]
        return _encoder.encode((_BATCH_TAG, fields + rare))
    return _encoder.encode((_RECORD_TAGS[type(record)], record))


def decode(data: bytes | memoryview) -> Record:
    """Deserialize one record.

    Raises:
        msgspec.DecodeError: The bytes are not a record of this format version.

    Cost: 6.5 µs for a batch of 8 results.
    """
    tag, body = _envelope.decode(data)
    kind, decoder = _get_by_tag(_RECORDS, tag)
    fields = decoder.decode(body)
    if tag == _BATCH_TAG:
        events = tuple([_decode_event(*event) for event in fields.events])
        return EventBatch(
            fields.now_s,
            events,
            fields.decisions,
            fields.stop,
            fields.drain,
            fields.choices,
            fields.orders,
            fields.failure,
        )
    return kind._make(fields)


def _decode_event(tag: int, body: msgspec.Raw) -> Event:
    kind, decoder = _get_by_tag(_EVENTS, tag)
    return kind(*decoder.decode(body))


def _get_by_tag[Member](members: tuple[Member, ...], tag: int) -> Member:
    if not 0 <= tag < len(members):
        raise msgspec.ValidationError(f"tag {tag} is outside the range 0 to {len(members) - 1}")
    return members[tag]
