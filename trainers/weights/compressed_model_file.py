"""The contents of a compressed model file: one safetensors tensor of bytes, from which every tensor is decoded.

The bytes are a SHA-256 checksum followed by a `PackedModel` in MessagePack. Decoding needs neither the compression
methods nor their libraries, and runs no code from the file.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import sha256
from importlib import import_module
from math import prod
from typing import Any

import msgspec
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.tensors.safetensors_encoding import is_storable, view_bytes
from ripieno.trainers.weights.factorized_tensor import Factor, FactoredTensor

COMPRESSED = "ripieno.compressed"
"""The name of the only tensor in a compressed model file."""

VERSION = 1
CHECKSUM_BYTES = 32
DTYPES = {
    str(dtype).removeprefix("torch."): dtype
    for dtype in vars(torch).values()
    if isinstance(dtype, torch.dtype) and is_storable(dtype)
}

MAX_ALPHABET = 1 << 16
"""Arrays with a wider range of values are not entropy-coded."""


class PackedArray(msgspec.Struct, frozen=True, array_like=True):
    """A `Factor` or a residual.

    Attributes:
        planes: The codes if there is a `scale`; otherwise one entry for each byte of the dtype.
        mask: If set, marks the nonzero elements, and `planes` holds only those.
    """

    shape: tuple[int, ...]
    dtype: str
    planes: list[Symbols]
    mask: Symbols | None
    scale: PackedArray | None


class PackedTensor(msgspec.Struct, frozen=True, array_like=True):
    """A `FactoredTensor`."""

    shape: tuple[int, ...]
    dtype: str
    factors: list[PackedArray]
    equation: str
    residual: PackedArray | None


class PackedModel(msgspec.Struct, frozen=True, array_like=True):
    """The format's version, and each tensor's `PackedTensor` by name."""

    version: int
    tensors: msgspec.Raw


def pack_model(tensors: Mapping[str, FactoredTensor], *, entropy: bool) -> Tensor:
    """Return the bytes of a compressed model, uint8 [size]. `entropy` enables the entropy coder."""
    packed = {
        name: PackedTensor(
            tensor.shape,
            _name_dtype(tensor.dtype),
            [_pack_array(factor, entropy) for factor in tensor.factors],
            tensor.equation,
            None if tensor.residual is None else _pack_array(Factor(tensor.residual), entropy),
        )
        for name, tensor in tensors.items()
    }
    body = msgspec.msgpack.encode(PackedModel(VERSION, msgspec.Raw(msgspec.msgpack.encode(packed))))
    return torch.frombuffer(bytearray(sha256(body).digest()) + body, dtype=torch.uint8)


class CompressedModel:
    """The tensors in the bytes of a compressed model, decoded on demand.

    Raises:
        DataInvalid: The bytes are damaged, or of a newer format. `file` is the name in the message.
    """

    def __init__(self, data: Tensor, file: str) -> None:
        self._file, content = file, view_bytes(data)
        if sha256(content[CHECKSUM_BYTES:]).digest() != content[:CHECKSUM_BYTES]:
            raise self._describe_damage("the file's checksum does not match")
        try:
            model = msgspec.msgpack.decode(content[CHECKSUM_BYTES:], type=PackedModel)
            if model.version != VERSION:
                raise DataInvalid(file, f"the compressed model has format version {model.version}; upgrade Ripieno")
            self.packed = msgspec.msgpack.decode(model.tensors, type=dict[str, PackedTensor])
        except (msgspec.MsgspecError, RecursionError) as error:
            raise self._describe_damage(str(error)) from error
        for name, tensor in self.packed.items():
            if tensor.dtype not in DTYPES or min(tensor.shape, default=0) < 0:
                raise self._describe_damage(f"{name!r} has the dtype {tensor.dtype!r} and shape {list(tensor.shape)}")

    def decode(self, name: str) -> Tensor:
        """Return a tensor in the shape and dtype that it has in the model. Raises DataInvalid."""
        packed = self.packed[name]
        try:
            factors = tuple(map(_unpack_array, packed.factors))
            residual = None if packed.residual is None else _unpack_array(packed.residual).values
            return FactoredTensor(packed.shape, DTYPES[packed.dtype], factors, packed.equation, residual).to_dense()
        except (ValueError, LookupError, RuntimeError, OverflowError, MemoryError) as error:
            raise self._describe_damage(f"{name!r} cannot be decoded: {error}") from error

    def decode_all(self) -> dict[str, Tensor]:
        """Return the state dict, with tied tensors under one name. Raises DataInvalid."""
        return {name: self.decode(name) for name in self.packed}

    def _describe_damage(self, problem: str) -> DataInvalid:
        return DataInvalid(self._file, f"the compressed model is damaged ({problem}); copy or download it again")


def _pack_array(factor: Factor, entropy: bool) -> PackedArray:
    """Pack an array with or without a mask of its nonzero elements, whichever is smaller."""
    values, scale = factor.values, None
    if factor.codes is not None and factor.scale is not None:
        elements, scale = factor.codes.reshape(-1, 1).numpy(), _pack_array(Factor(factor.scale), entropy)
    else:
        elements = np.frombuffer(view_bytes(values), np.uint8).reshape(-1, values.dtype.itemsize)

    def pack(rows: np.ndarray, mask: Symbols | None) -> PackedArray:
        planes = [encode_symbols(plane, entropy=entropy) for plane in rows.T]
        return PackedArray(tuple(values.shape), _name_dtype(values.dtype), planes, mask, scale)

    forms, nonzero = [pack(elements, None)], np.asarray(elements.any(axis=1))
    if not nonzero.all() and not (entropy and scale):  # among entropy-coded integers, zeros already cost their entropy
        forms.append(pack(elements[nonzero], encode_symbols(nonzero, entropy=entropy)))
    return min(forms, key=lambda form: len(msgspec.msgpack.encode(form)))


def _unpack_array(packed: PackedArray) -> Factor:
    size = prod(packed.shape)
    nonzero = None if packed.mask is None else decode_symbols(packed.mask, size) != 0
    elements = np.zeros((size, len(packed.planes)), np.uint8 if packed.scale is None else np.int32)
    for number, plane in enumerate(packed.planes):
        if nonzero is None:
            elements[:, number] = decode_symbols(plane, size)
        else:
            elements[nonzero, number] = decode_symbols(plane, int(nonzero.sum()))
    if packed.scale is not None:
        codes = torch.from_numpy(elements).reshape(packed.shape)
        return Factor(codes, codes, _unpack_array(packed.scale).values)
    if not size:
        return Factor(torch.empty(packed.shape, dtype=DTYPES[packed.dtype]))
    return Factor(torch.from_numpy(elements).reshape(-1).view(DTYPES[packed.dtype]).reshape(packed.shape))


def _name_dtype(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")


class Symbols(msgspec.Struct, frozen=True, array_like=True):
    """Integers minus `lowest`, as `bits` bit planes, or as bytes if `bits` is 8.

    If there are `counts` of each value, `data` is instead an ANS stream for that distribution.
    """

    lowest: int
    bits: int
    data: bytes
    counts: list[int] = []


def encode_symbols(values: NDArray[Any], *, entropy: bool) -> Symbols:
    """Encode a flat array of integers. With `entropy`, use the entropy coder if that is smaller, counts included."""
    lowest, highest = (int(values.min()), int(values.max())) if values.size else (0, 0)
    shifted, bits = values.astype(np.int32) - lowest, (highest - lowest).bit_length()
    if entropy and 0 < highest - lowest < MAX_ALPHABET:
        counts = np.bincount(shifted).tolist()
        coder = _import_stream().stack.AnsCoder()
        coder.encode_reverse(shifted, _build_distribution(counts))
        coded = Symbols(lowest, bits, coder.get_compressed().astype("<u4").tobytes(), counts)
        if len(coded.data) + len(msgspec.msgpack.encode(counts)) < values.size * bits / 8:
            return coded
    if bits == 8:
        return Symbols(lowest, bits, shifted.astype(np.uint8).tobytes())
    return Symbols(lowest, bits, b"".join(np.packbits(shifted & (1 << bit) != 0).tobytes() for bit in range(bits)))


def decode_symbols(symbols: Symbols, count: int) -> NDArray[np.int32]:
    """Decode `count` integers. Raises ValueError if the data does not hold that many."""
    values: NDArray[np.int32]
    if symbols.counts:
        if sum(symbols.counts) != count or min(symbols.counts) < 0 or not 1 < len(symbols.counts) <= MAX_ALPHABET:
            raise ValueError(f"the histogram does not describe {count:,} values")
        coder = _import_stream().stack.AnsCoder(np.frombuffer(symbols.data, "<u4").astype(np.uint32))
        values = coder.decode(_build_distribution(symbols.counts), count)
        if np.bincount(values, minlength=len(symbols.counts)).tolist() != symbols.counts:
            raise ValueError("the decoded values do not match their histogram")
    elif symbols.bits == 8:
        values = np.frombuffer(symbols.data, np.uint8).reshape(count).astype(np.int32)
    else:
        planes = np.frombuffer(symbols.data, np.uint8).reshape(symbols.bits, -(-count // 8))
        values = np.zeros(count, np.int32)
        for bit, plane in enumerate(planes):
            values |= np.unpackbits(plane, count=count).astype(np.int32) << bit
    return values + np.int32(symbols.lowest)


def _build_distribution(counts: list[int]) -> Any:
    return _import_stream().model.Categorical(np.array(counts, np.float64), perfect=False)


def _import_stream() -> Any:
    return import_module("constriction").stream
