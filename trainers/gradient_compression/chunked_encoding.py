"""Encoding and decoding of whole vectors, in cache-sized chunks of rows.

Costs are for one core; long vectors use several.
"""

from __future__ import annotations

from functools import lru_cache
from itertools import chain
from math import isfinite
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from ripieno.trainers.errors import Overflowed, WeightsMismatch
from ripieno.trainers.gradient_compression.codec_interface import Codec
from ripieno.trainers.tensors.deterministic_sums import CHUNK, squared_norm
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.tensors.thread_pools import map_ranges


class Rows(NamedTuple):
    """The division of a vector into equal rows, zero-padded at the end."""

    rows: int
    width: int

    @classmethod
    def for_size(cls, size: int, max_width: int) -> Rows:
        """Return the fewest rows of an even width up to `max_width` that hold `size` >= 1 elements."""
        rows = -(-size // max_width)
        return cls(rows, -(-size // rows // 2) * 2)

    @property
    def chunk(self) -> int:
        """Number of elements processed at a time."""
        return max(1, CHUNK // self.width) * self.width


@lru_cache(maxsize=8)  # one model's size, and a few others
def describe_codes(codec: Codec, size: int) -> Tensors:
    """Return meta tensors with the shapes and dtypes of the codes for a vector of `size` elements."""
    rows, width = Rows.for_size(size, codec.row)
    row_codes = codec.encode(torch.zeros(1, width))
    return {
        name: torch.empty(rows, *code.shape[1:], dtype=code.dtype, device="meta") for name, code in row_codes.items()
    }


def encode(codec: Codec, vector: Tensor, before: Tensor | None, codes: Tensors, lost: Tensor) -> float:
    """Encode vector + before into `codes`, write the error to `lost`, and return the decoded squared norm.

    Args:
        vector: [P], of any floating-point dtype.
        before: The previous error, float32 [P], or None.
        codes: Output tensors, shaped as `describe_codes` returns.
        lost: Output for the new error, float32 [P].
    Raises:
        Overflowed: The sum is not finite in float32.
    Exact: the decoded vector plus `lost` equals vector + before in float32, bit for bit, on any number of cores.
    Cost: per million elements, 4 ms for int8, 6 ms for int4 and 8 ms for top_k.
    """
    rows = Rows.for_size(len(vector), codec.row)

    def encode_range(start: int, end: int) -> list[float]:
        squares = []
        for offset in range(start, end, rows.chunk):
            part = lost[offset : min(offset + rows.chunk, end)].copy_(vector[offset : min(offset + rows.chunk, end)])
            if before is not None:
                part.add_(before[offset : offset + len(part)])
            into = {name: code[offset // rows.width :] for name, code in codes.items()}
            squares.append(_encode_part(codec, part, rows, into))
        return squares

    norm2 = sum(chain.from_iterable(map_ranges(len(vector), rows.chunk, encode_range)))
    if not isfinite(norm2):
        raise Overflowed
    return norm2


def _encode_part(codec: Codec, part: Tensor, rows: Rows, codes: Tensors) -> float:
    """Encode a chunk, replace it with its error, and return the decoded squared norm."""
    missing = -len(part) % rows.width
    encoded = codec.encode((pad(part, (0, missing)) if missing else part).view(-1, rows.width))
    for name, code in encoded.items():
        codes[name][: len(code)] = code
    text = codec.decode(encoded, rows.width).view(-1)[: len(part)]
    part.sub_(text)
    return squared_norm(text)


def decode(codec: Codec, codes: Tensors, like: Tensor) -> Tensor:
    """Decode into a new vector with the size and dtype of `like`.

    Raises:
        WeightsMismatch: The codes are for a vector of another size.
    Cost: 1 ms per million elements.
    """
    expected = {name: (code.shape, code.dtype) for name, code in describe_codes(codec, len(like)).items()}
    given = {name: (code.shape, code.dtype) for name, code in codes.items()}
    if given != expected:
        raise WeightsMismatch("the compressed result", str(expected), str(given))
    rows, vector = Rows.for_size(len(like), codec.row), torch.empty_like(like)

    def decode_range(start: int, end: int) -> None:
        for offset in range(start, end, rows.chunk):
            part = vector[offset : min(offset + rows.chunk, end)]
            first, last = offset // rows.width, -(-(offset + len(part)) // rows.width)
            values = codec.decode({name: code[first:last] for name, code in codes.items()}, rows.width)
            part.copy_(values.view(-1)[: len(part)])

    map_ranges(len(like), rows.chunk, decode_range)
    return vector
