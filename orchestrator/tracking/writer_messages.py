"""Messages between the engine and the writer process, as length-prefixed MessagePack frames."""

from __future__ import annotations

import struct
from pathlib import Path
from typing import BinaryIO

import msgspec

from ripieno.orchestrator.tracking.end_of_run_record import FinalRecord, ModelFiles
from ripieno.orchestrator.tracking.log_entries import Entry
from ripieno.orchestrator.tracking.metric_points import Point
from ripieno.orchestrator.tracking.msgpack_hooks import from_wire, to_wire

_LENGTH = struct.Struct("!I")


class Hello(msgspec.Struct, frozen=True, tag=True):
    """The first message.

    Attributes:
        started: The journal's first record, encoded as in the journal.
        folder: The run's folder.
        catching_up: Query MLflow first, and send only what it lacks.
        parent: The folder of the parent run, if any.
    """

    started: bytes
    folder: Path
    uri: str
    experiment: str
    catching_up: bool
    parent: Path | None = None


class Entries(msgspec.Struct, frozen=True, tag=True):
    """Entries to log, in order. `whole` means that no earlier entry was dropped."""

    entries: list[Entry]
    whole: bool


class SystemMetrics(msgspec.Struct, frozen=True, tag=True):
    """System metrics sampled by the writer itself."""

    points: list[Point]


class ModelReady(msgspec.Struct, frozen=True, tag=True):
    """Notice that the model is ready, so that it can be exported while the engine writes the results."""

    model: ModelFiles


class Goodbye(msgspec.Struct, frozen=True, tag=True):
    """The last message. `timeout_s` limits retries, and `export_s` is extra time for exporting the model."""

    final: FinalRecord
    timeout_s: float
    export_s: float = 0.0


class Report(msgspec.Struct, frozen=True, tag=True):
    """The writer's only reply: a phrase for each item that MLflow lacks, with the reason, and an optional warning."""

    missing: list[str]
    remark: str
    registered: bool = False


Message = Hello | Entries | SystemMetrics | ModelReady | Goodbye | Report


_encoder = msgspec.msgpack.Encoder(enc_hook=to_wire)
_decoder = msgspec.msgpack.Decoder(Message, dec_hook=from_wire)


def encode_frame(message: Message) -> bytes:
    """Encode a message with its length prefix."""
    body = encode_message(message)
    return _LENGTH.pack(len(body)) + body


def encode_message(message: Message) -> bytes:
    """Encode a message without a length prefix; the inverse of `parse`."""
    return _encoder.encode(message)


def read_frame(stream: BinaryIO) -> bytes:
    """Read the next frame's body. Return b"" if the connection has closed, even in mid-frame."""
    head = stream.read(_LENGTH.size)
    if len(head) < _LENGTH.size:
        return b""
    (length,) = _LENGTH.unpack(head)
    body = stream.read(length)
    return body if len(body) == length else b""


def parse(body: bytes) -> Message:
    message: Message = _decoder.decode(body)
    return message
