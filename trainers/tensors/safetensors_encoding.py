"""Zero-copy encoding and decoding of named tensors in the safetensors format.

The safetensors library copies. For one float32 tensor of 0.1M / 1M / 10M elements on one core, its `save` takes 26 µs /
3.2 ms / 37 ms and its `load` 8 µs / 75 µs / 17 ms. `encode` and `decode` take 4 µs at any size.
"""

from __future__ import annotations

import ctypes
import hashlib
import json
import struct
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from math import prod
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor

from ripieno.trainers.errors import DtypeUnsupported, ValueDamaged

Tensors: TypeAlias = Mapping[str, Tensor]
"""CPU tensors by name. Do not modify them after passing them on."""

Bytes: TypeAlias = bytes | bytearray | memoryview

_ALIGNMENT_BYTES = 64  # the first tensor starts on a cache line
_HEADER_LIMIT_BYTES = 100_000_000  # as in safetensors
_CACHED_HEADERS = 32  # cached headers; a run's values have few distinct layouts
_MAX_CACHED_BYTES = 1 << 17  # largest cached header, so that a site cannot fill this process's memory

_CODES = {
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.uint8: "U8",
    torch.bool: "BOOL",
}
_DTYPES = {code: dtype for dtype, code in _CODES.items()}

_memcmp = ctypes.CDLL(None).memcmp  # torch.equal takes eight times as long
_memcmp.argtypes = (ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t)

with warnings.catch_warnings():  # trigger torch's once-per-process warning about read-only buffers
    warnings.simplefilter("ignore")
    torch.frombuffer(b" ", dtype=torch.uint8)


def encode(tensors: Tensors) -> list[bytes | memoryview]:
    """Return the pieces of a safetensors file, in order: the header, then each tensor's bytes.

    The pieces are views, so the tensors must not change until they are written. Non-contiguous and non-CPU tensors are
    copied. Tensors are ordered by descending element size, then by name, so that each is aligned and equal tensors give
    equal bytes.

    Raises:
        TypeError: A dtype is not one of float64 … float16, bfloat16, int64 … int8, uint8 and bool.
    Cost: 4 µs, plus 3 µs per additional tensor of any size, plus 4 µs for an uncached header.
    """
    start, names = make_safetensors_header(tensors)
    return [start, *(view_bytes(tensors[name]) for name in names)]


def make_safetensors_header(tensors: Tensors, metadata: Mapping[str, str] | None = None) -> tuple[bytes, Sequence[str]]:
    """Return the safetensors header and the order in which the tensors' bytes must follow.

    Args:
        tensors: On any device, including "meta".
        metadata: Strings for other readers; `decode` ignores them.
    Raises:
        TypeError: See `encode`.
    """
    forms = tuple((name, tensor.dtype, tensor.shape) for name, tensor in tensors.items())
    return _build_header(forms, tuple(metadata.items()) if metadata is not None else None)


def decode(buffer: Bytes) -> dict[str, Tensor]:
    """Return the tensors of an encoded value as views that keep the buffer alive.

    Args:
        buffer: The whole value, contiguous. If it is read-only memory, writing to a tensor crashes the process. Only
            the header is read, so the data may be filled in later.
    Raises:
        ValueDamaged: The buffer is not valid safetensors. Nothing is read beyond its end.
        DtypeUnsupported: A tensor has a dtype that `encode` does not support.
    Cost: 4 µs, plus 3 µs per additional tensor of any size.
    """
    view = memoryview(buffer).cast("B")
    header_bytes = struct.unpack_from("<Q", view)[0] if len(view) >= 8 else 0
    if not 2 <= header_bytes <= min(len(view) - 8, _HEADER_LIMIT_BYTES):
        raise ValueDamaged(f"a header of {header_bytes} bytes is invalid in a buffer of {len(view)} bytes")
    data = view[8 + header_bytes :]
    try:
        read = _parse_header if header_bytes <= _MAX_CACHED_BYTES else _parse_header.__wrapped__
        locations = read(bytes(view[8 : 8 + header_bytes]))
        size_bytes = sum(location.size_bytes for location in locations)
        if size_bytes != len(data):
            raise ValueError(f"there are {len(data)} bytes of tensor data, but the header declares {size_bytes}")
        return {location.name: location.view(data) for location in locations}
    except DtypeUnsupported:
        raise
    except Exception as error:  # the header is untrusted and can trigger almost any exception
        raise ValueDamaged(f"{type(error).__name__}: {error}") from error


def fingerprint(tensors: Tensors, split: Callable[[memoryview], Iterable[memoryview]] = lambda data: [data]) -> str:
    """Return the weights' hash: the hex SHA-256 of names, dtypes, shapes and bytes, in name order.

    Hashes are equal only for bit-identical tensors (-0.0 differs from 0.0). `split` divides each tensor's bytes into
    the pieces to read, and does not affect the hash.
    Cost: 0.5 s per GB.
    """
    digest = hashlib.sha256()
    for name in sorted(tensors):
        tensor = tensors[name]
        digest.update(json.dumps([name, str(tensor.dtype), list(tensor.shape)]).encode())
        for piece in split(view_bytes(tensor)):
            digest.update(piece)
    return digest.hexdigest()


def wrap_bytes(data: bytes) -> Tensor:
    """Return a copy of the bytes as a uint8 tensor."""
    return torch.frombuffer(bytearray(data), dtype=torch.uint8) if data else torch.empty(0, dtype=torch.uint8)


def view_bytes(tensor: Tensor) -> memoryview:
    """Return a tensor's raw bytes: a view if it is contiguous and on the CPU, otherwise a copy."""
    return tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data


def is_storable(dtype: torch.dtype) -> bool:
    """Return True if `encode` supports the dtype."""
    return dtype in _CODES


def same_bits(first: Tensor, other: Tensor) -> bool:
    """Return True for equal dtypes, shapes and bytes (-0.0 differs from 0.0). Cost: 0.1 ms per million float32."""
    if (first.dtype, first.shape) != (other.dtype, other.shape):
        return False
    is_on_one_device = not first.is_cpu and first.device == other.device
    if is_on_one_device and (first.data_ptr(), first.stride()) == (other.data_ptr(), other.stride()):
        return True
    left, right = (t if t.is_cpu and t.is_contiguous() else t.detach().cpu().contiguous() for t in (first, other))
    return left.data_ptr() == right.data_ptr() or not _memcmp(left.data_ptr(), right.data_ptr(), left.nbytes)


def find_first_mismatch(rows: Iterable[Tensor], flat: Tensor) -> int | None:
    """Return the index of the first row that differs bitwise from its slice of `flat`; None if all match.

    The rows are contiguous and one-dimensional, with the dtype and total length of `flat`.
    Cost: as `same_bits`, plus 0.5 µs per row.
    """
    address = flat.data_ptr()
    for number, row in enumerate(rows):
        size_bytes = row.nbytes
        if _memcmp(row.data_ptr(), address, size_bytes):
            return number
        address += size_bytes
    return None


class _TensorLocation(NamedTuple):
    """The location of one tensor in the data section."""

    name: str
    dtype: torch.dtype
    shape: Sequence[int]
    start: int
    numbers: int

    @property
    def size_bytes(self) -> int:
        return self.numbers * self.dtype.itemsize

    def view(self, data: memoryview) -> Tensor:
        if not self.numbers:
            return torch.empty(self.shape, dtype=self.dtype)
        flat = torch.frombuffer(data, dtype=self.dtype, count=self.numbers, offset=self.start)
        return flat if len(self.shape) == 1 else flat.view(self.shape)


@lru_cache(maxsize=_CACHED_HEADERS)
def _build_header(
    forms: tuple[tuple[str, torch.dtype, torch.Size], ...], metadata: tuple[tuple[str, str], ...] | None
) -> tuple[bytes, tuple[str, ...]]:
    ordered = sorted(forms, key=lambda form: (-form[1].itemsize, form[0]))
    entries: dict[str, Any] = {} if metadata is None else {"__metadata__": dict(metadata)}
    end = 0
    for name, dtype, shape in ordered:
        if dtype not in _CODES:
            raise TypeError(f"tensor {name!r} has dtype {dtype}, which cannot be stored")
        start, end = end, end + prod(shape) * dtype.itemsize
        entries[name] = {"dtype": _CODES[dtype], "shape": list(shape), "data_offsets": [start, end]}
    text = json.dumps(entries, separators=(",", ":")).encode()
    text += b" " * (-(8 + len(text)) % _ALIGNMENT_BYTES)
    return struct.pack("<Q", len(text)) + text, tuple(name for name, _, _ in ordered)


@lru_cache(maxsize=_CACHED_HEADERS)
def _parse_header(text: bytes) -> Sequence[_TensorLocation]:
    """Parse a header into tensor locations, which must be contiguous. May raise any exception."""
    entries = json.loads(text)
    entries.pop("__metadata__", None)
    locations: list[_TensorLocation] = []
    end = 0
    for name, entry in sorted(entries.items(), key=lambda item: item[1]["data_offsets"]):
        locations.append(_parse_entry(name, entry, end))
        end += locations[-1].size_bytes
    return locations


def _parse_entry(name: str, entry: Mapping[str, Any], next_start: int) -> _TensorLocation:
    start, end = entry["data_offsets"]
    if entry["dtype"] not in _DTYPES:
        raise DtypeUnsupported(name, str(entry["dtype"]))
    dtype, shape = _DTYPES[entry["dtype"]], tuple(entry["shape"])
    if start != next_start or end < start:
        raise ValueError(f"tensor {name!r} spans bytes {start} to {end}, but must start at {next_start}")
    if min(shape, default=0) < 0 or prod(shape) * dtype.itemsize != end - start:
        raise ValueError(f"{end - start} bytes for tensor {name!r} of {dtype} and shape {list(shape)}")
    return _TensorLocation(name, dtype, torch.Size(shape), start, prod(shape))
