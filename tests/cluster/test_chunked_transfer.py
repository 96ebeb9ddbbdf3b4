"""A value is reassembled from its chunks exactly, or the transfer fails."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from ripieno.cluster.shared_memory import Draft
from ripieno.cluster.worker_connections.chunked_tensor_transfer import (
    CHUNK_BYTES,
    SMALL_BYTES,
    ChunkAssembler,
    ChunkSize,
    TransferFailed,
    split,
)
from ripieno.cluster.worker_connections.frozen_weight_deduplication import Segments
from ripieno.cluster.worker_connections.grpc_settings import MESSAGE_BYTES
from ripieno.protos.ripieno_pb2 import Chunk, ToWorker
from ripieno.trainers.tensors.safetensors_encoding import encode
from ripieno.trainers.weights.flat_parameter_layout import FROZEN, PARAMETERS

VALUE = bytes(number % 251 for number in range(2 * CHUNK_BYTES + 5))


def allocate(size_bytes: int) -> Draft:
    return Draft(memoryview(bytearray(size_bytes)), None)


def joined(joiner: ChunkAssembler, chunks: list[Chunk]) -> list[tuple[str, bytes]]:
    return [(chunk.name, bytes(whole.buffer)) for chunk in chunks if (whole := joiner.add(chunk)) is not None]


@given(st.integers(0, 2 * CHUNK_BYTES + 2))
def test_a_value_of_any_size_is_reassembled_exactly_once(size_bytes: int) -> None:
    value = VALUE[:size_bytes]
    assert joined(ChunkAssembler(allocate), list(split("1.out", memoryview(value)))) == [("1.out", value)]


def test_every_chunk_fits_into_a_message() -> None:
    for chunk in split("9" * 255, memoryview(VALUE)):
        assert ToWorker(epoch=2**63, chunk=chunk).ByteSize() <= MESSAGE_BYTES // 2


@given(st.integers(0, 2), st.integers(0, 7), st.data())
def test_a_flipped_bit_fails_only_its_own_transfer(part: int, bit: int, data: st.DataObject) -> None:
    chunks = list(split("1.out", memoryview(VALUE)))
    at = data.draw(st.integers(0, len(chunks[part].data) - 1))
    changed = bytearray(chunks[part].data)
    changed[at] ^= 1 << bit
    chunks[part].data = bytes(changed)
    joiner = ChunkAssembler(allocate)
    with pytest.raises(TransferFailed, match=r"1\.out .*checksum.* \d+"):
        joined(joiner, chunks)
    for rest in chunks[part + 1 :]:
        with pytest.raises(TransferFailed):
            joiner.add(rest)
    assert joined(joiner, list(split("2.out", memoryview(b"next")))) == [("2.out", b"next")]


@pytest.mark.parametrize("order", [[1], [0, 2], [0, 1, 1], [0, 0, 2]])
def test_lost_repeated_and_swapped_chunks_are_noticed(order: list[int]) -> None:
    chunks = list(split("1.out", memoryview(VALUE)))
    with pytest.raises(TransferFailed, match=r"offset \d+, expected \d+"):
        joined(ChunkAssembler(allocate), [chunks[part] for part in order])


def test_a_restarted_transfer_is_received_from_the_start() -> None:
    chunks = list(split("1.out", memoryview(VALUE)))
    assert joined(ChunkAssembler(allocate), [*chunks[:2], *chunks]) == [("1.out", VALUE)]


def test_a_value_cannot_exceed_the_size_announced_by_its_first_chunk() -> None:
    first, second, *_ = split("1.out", memoryview(VALUE))
    second.size_bytes += CHUNK_BYTES
    joiner = ChunkAssembler(allocate)
    assert joiner.add(first) is None
    with pytest.raises(TransferFailed, match=rf"{len(VALUE)} .* {len(VALUE) + CHUNK_BYTES}"):
        joiner.add(second)


def test_a_transfer_resumes_at_the_assemblers_offset_and_small_values_may_interleave() -> None:
    joiner = ChunkAssembler(allocate)
    assert joiner.add(next(split("1.out", memoryview(VALUE)))) is None
    assert joined(joiner, list(split("2.out", memoryview(b"small")))) == [("2.out", b"small")]
    (progress,) = joiner.progress
    rest = list(split("1.out", memoryview(VALUE), progress.offset))
    assert sum(len(chunk.data) for chunk in rest) == len(VALUE) - CHUNK_BYTES
    assert joined(joiner, rest) == [("1.out", VALUE)]


def test_chunks_shrink_on_a_slow_stream_and_grow_on_a_fast_one() -> None:
    size = ChunkSize()
    for bytes_per_s, expected in ((1e9, CHUNK_BYTES), (1e5, SMALL_BYTES)):
        for _ in range(20):
            size.adapt(size.size_bytes / bytes_per_s)
        assert size.size_bytes == expected


def make_weights(trained: float, frozen: float = 1.0) -> memoryview:
    tensors = {
        PARAMETERS: torch.full((100,), trained),
        f"{FROZEN}.0.weight": torch.full((20_000,), frozen),
        f"{FROZEN}.2.weight": torch.arange(20_000.0),
        f"{FROZEN}.4.weight": torch.ones(40_000, dtype=torch.bfloat16),
    }
    return memoryview(b"".join(encode(tensors)))


@pytest.mark.parametrize(("frozen", "most_bytes"), [(1.0, 1_000), (2.0, 161_000)], ids=["the same", "some differ"])
def test_frozen_parameters_that_the_receiver_has_are_not_sent(frozen: float, most_bytes: int) -> None:
    receiver, value = Segments(), make_weights(0.5, frozen)
    receiver.find(make_weights(0.0))
    known = [segment for segment in Segments().find(value) if segment.digest in receiver.kept]
    chunks = list(split("1.weights", value, known=known))
    assert sum(len(chunk.data) for chunk in chunks) < most_bytes
    assert joined(ChunkAssembler(allocate, receiver.kept), chunks) == [("1.weights", bytes(value))]
    with pytest.raises(TransferFailed, match="earlier data"):
        joined(ChunkAssembler(allocate), chunks)


@pytest.mark.parametrize("header", [b'["frozen.a"]', b'{"frozen.a": 1}', b'{"frozen.a": {"data_offsets": [0, 1e9]}}'])
def test_a_value_with_an_unknown_header_has_no_segments(header: bytes) -> None:
    assert Segments().find(memoryview(len(header).to_bytes(8, "little") + header + VALUE)) == []
