"""Records of the journal to bytes and back: MessagePack, with types checked on the way in.

A record is `[tag, [field, …]]`, an event inside a wake likewise; fields in the order of their NamedTuple. What was
encoded comes back equal and of the same type: floats bit for bit (NaN, infinities and -0.0 included), an int or a
bool where a float may stand stays one. Sequences inside Json come back as lists.
"""

from typing import Any, TypeAlias, TypeVar

import msgspec

from orchestrator.core.records import Event, Failure, Joined, Left, Result, Wake
from orchestrator.journal.records import Ended, Kept, Record, Resumed, Snapshot, Started

_Number: TypeAlias = bool | int | float
_Member = TypeVar("_Member")

# By tag. Tags are part of the format: new kinds go to the end. Result is listed field by field, because decoding
# it as the NamedTuple would turn an int metric into a float, and a decision's `why` would read differently on replay.
_EVENTS: tuple[tuple[type[Event], msgspec.msgpack.Decoder[Any]], ...] = (
    (
        Result,
        msgspec.msgpack.Decoder(
            tuple[int, int, str, dict[str, str], dict[str, _Number], _Number, _Number, Failure | None]
        ),
    ),
    (Joined, msgspec.msgpack.Decoder(Joined)),
    (Left, msgspec.msgpack.Decoder(Left)),
)


class _StoredWake(msgspec.Struct, array_like=True, gc=False):
    now_s: _Number
    events: list[tuple[int, msgspec.Raw]]
    decisions: str = ""  # which the first release did not record


_WAKE_TAG = 0
_RECORDS: tuple[tuple[type[Record], msgspec.msgpack.Decoder[Any]], ...] = (
    (Wake, msgspec.msgpack.Decoder(_StoredWake)),
    (Started, msgspec.msgpack.Decoder(Started)),
    (Snapshot, msgspec.msgpack.Decoder(Snapshot)),
    (Resumed, msgspec.msgpack.Decoder(Resumed)),
    (Ended, msgspec.msgpack.Decoder(Ended)),
    (Kept, msgspec.msgpack.Decoder(Kept)),
)
_EVENT_TAGS = {kind: tag for tag, (kind, _) in enumerate(_EVENTS)}
_RECORD_TAGS = {kind: tag for tag, (kind, _) in enumerate(_RECORDS)}
_encoder = msgspec.msgpack.Encoder()
_envelope = msgspec.msgpack.Decoder(tuple[int, msgspec.Raw])


def encode(record: Record) -> bytes:
    """One record as bytes.

    Raises:
        TypeError, OverflowError, UnicodeEncodeError: a value that the journal could not give back as it was: an object
            that is not Json, an int beyond 64 bits, a lone surrogate in a string. Nothing was written.
    Cost: 1.5 µs for a wake of 8 results.
    """
    if isinstance(record, Wake):
        events = [(_EVENT_TAGS[type(event)], event) for event in record.events]
        return _encoder.encode((_WAKE_TAG, (record.now_s, events, record.decisions)))
    return _encoder.encode((_RECORD_TAGS[type(record)], record))


def decode(data: bytes | memoryview) -> Record:
    """The record that `encode` made these bytes from.

    Raises:
        msgspec.DecodeError: bytes that no `encode` of this format version made.
    Cost: 6.5 µs for a wake of 8 results.
    """
    tag, body = _envelope.decode(data)
    kind, decoder = _member(_RECORDS, tag)
    fields = decoder.decode(body)
    if tag == _WAKE_TAG:
        return Wake(fields.now_s, tuple([_decode_event(*event) for event in fields.events]), fields.decisions)
    return kind._make(fields)


def _decode_event(tag: int, body: msgspec.Raw) -> Event:
    kind, decoder = _member(_EVENTS, tag)
    return kind._make(decoder.decode(body))


def _member(members: tuple[_Member, ...], tag: int) -> _Member:
    if not 0 <= tag < len(members):
        raise msgspec.ValidationError(f"tag {tag} is not one of 0 to {len(members) - 1}")
    return members[tag]
