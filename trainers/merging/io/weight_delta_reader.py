"""Reader of residuals: models stored as their difference from a base."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from zlib import crc32

import numpy as np
import torch
from msgspec import Struct
from torch import Tensor

from ripieno.trainers.merging.errors import SourceInvalid
from ripieno.trainers.merging.source_model_interface import Header, Source
from ripieno.trainers.tensors.float64_downcasting import round_to_dtype
from ripieno.trainers.tensors.safetensors_encoding import view_bytes

SETTINGS, WEIGHTS = "residual.json", "residual.safetensors"

EXACT, LEFT, RIGHT, SIZES = ":exact", ":left", ":right", ":sizes"
"""Name suffixes: the compressed XOR with the base, or the int8 factors of the difference and their float32 scales."""

CODEC = "zstd"


class Settings(Struct, frozen=True):
    """Contents of residual.json: the base's path relative to the folder, and the CRC-32 of its changed tensors."""

    base: str
    crc32: Mapping[str, int]


class Residual:
    """The model reconstructed from the output of `write_residual`, whose tensors are in `stored`.

    Raises:
        SourceInvalid: From `tensor`, if the base is not the one that the residual was made from.
    """

    def __init__(self, name: str, base: Source, stored: Source, settings: Settings) -> None:
        self._name, self.base, self._stored = name, base, stored
        self._check = settings.crc32

    @property
    def name(self) -> str:
        return self._name

    @property
    def headers(self) -> Mapping[str, Header]:
        return self.base.headers

    @property
    def files(self) -> tuple[Path, ...]:
        return (*self._stored.files, *self.base.files)

    def tensor(self, name: str) -> Tensor:
        base_tensor = self.base.tensor(name)
        if name not in self._check:
            return base_tensor
        if crc32(view_bytes(base_tensor)) != self._check[name]:
            raise SourceInvalid(
                self._name,
                f"the stored difference (residual) was computed from a different base model: tensor {name!r} differs. "
                "Restore the original base model",
            )
        if name + EXACT in self._stored.headers:
            return _decompress_xor(self._stored.tensor(name + EXACT), base_tensor)
        left, right, sizes = (self._stored.tensor(name + part) for part in (LEFT, RIGHT, SIZES))
        change = (left.float() * sizes) @ right.float().T
        return round_to_dtype(change.view(base_tensor.shape).double().add_(base_tensor), base_tensor.dtype)


def compress_xor(tensor: Tensor, base: Tensor) -> Tensor:
    """Compress the XOR of two tensors by byte planes. For small differences the high planes are nearly all zero."""
    import pyarrow as pa  # imported late: takes 0.1 s

    differing = np.bitwise_xor(np.frombuffer(view_bytes(tensor), np.uint8), np.frombuffer(view_bytes(base), np.uint8))
    planes = differing.reshape(-1, tensor.element_size()).T.tobytes()
    return torch.frombuffer(bytearray(pa.compress(planes, codec=CODEC, asbytes=True)), dtype=torch.uint8)


def _decompress_xor(stored: Tensor, base: Tensor) -> Tensor:
    import pyarrow as pa

    planes = pa.decompress(bytes(view_bytes(stored)), decompressed_size=base.nbytes, codec=CODEC, asbytes=True)
    differing = np.frombuffer(planes, np.uint8).reshape(base.element_size(), -1).T.reshape(-1)
    tensor = np.bitwise_xor(differing, np.frombuffer(view_bytes(base), np.uint8))
    return torch.from_numpy(tensor).view(base.dtype).view(base.shape)
