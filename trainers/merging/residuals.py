"""What a model changed of its base, as a source: the model itself."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from zlib import crc32

import numpy as np
import torch
from msgspec import Struct
from torch import Tensor

from trainers.merging.errors import SourceInvalid
from trainers.merging.sources import Header, Source
from trainers.numbers.rounding import rounded
from trainers.numbers.tensors import bytes_of

SETTINGS, WEIGHTS = "residual.json", "residual.safetensors"

EXACT, LEFT, RIGHT, SIZES = ":exact", ":left", ":right", ":sizes"
"""Behind a tensor's name: its bits beside the base's, or int8 factors of its change and the float32 sizes of these."""

CODEC = "zstd"


class Settings(Struct, frozen=True):
    """The file SETTINGS. base: its path, from the residual's folder. crc32: of its tensors that were changed."""

    base: str
    crc32: Mapping[str, int]


class Residual:
    """What `write_residual` wrote, as the model. stored: its tensors.

    Raises:
        SourceInvalid: from `tensor`: the base is another one.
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
        theirs = self.base.tensor(name)
        if name not in self._check:
            return theirs
        if crc32(bytes_of(theirs)) != self._check[name]:
            raise SourceInvalid(self._name, f"is what a model changed of another base: {name!r} differs there")
        if name + EXACT in self._stored.headers:
            return _unpacked(self._stored.tensor(name + EXACT), theirs)
        left, right, sizes = (self._stored.tensor(name + part) for part in (LEFT, RIGHT, SIZES))
        change = (left.float() * sizes) @ right.float().T
        return rounded(change.view(theirs.shape).double().add_(theirs), theirs.dtype)


def packed(own: Tensor, theirs: Tensor) -> Tensor:
    """What bits differ, first all first bytes: of small changes those are nearly all 0."""
    import pyarrow as pa  # 0.1 s, which nobody else who merges waits for

    differing = np.bitwise_xor(np.frombuffer(bytes_of(own), np.uint8), np.frombuffer(bytes_of(theirs), np.uint8))
    planes = differing.reshape(-1, own.element_size()).T.tobytes()
    return torch.frombuffer(bytearray(pa.compress(planes, codec=CODEC, asbytes=True)), dtype=torch.uint8)


def _unpacked(stored: Tensor, theirs: Tensor) -> Tensor:
    import pyarrow as pa

    planes = pa.decompress(bytes(bytes_of(stored)), decompressed_size=theirs.nbytes, codec=CODEC, asbytes=True)
    differing = np.frombuffer(planes, np.uint8).reshape(theirs.element_size(), -1).T.reshape(-1)
    own = np.bitwise_xor(differing, np.frombuffer(bytes_of(theirs), np.uint8))
    return torch.from_numpy(own).view(theirs.dtype).view(theirs.shape)
