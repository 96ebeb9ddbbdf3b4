"""Column readers that gather rows from mapped files into tensors or lists."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from math import prod
from typing import Any, Protocol, TypeAlias

import numpy as np
import torch
from torch import Tensor

from ripieno.trainers.data.arrow.column_layout import Layout
from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.standalone_predictor import decode_pixels

Array: TypeAlias = np.ndarray[Any, Any]


class Column(Protocol):
    def take(self, chunk: Array, row: Array) -> Any:
        """Gather B rows as a Tensor [B, …] or a list. `chunk` and `row`, int64 [B], are record batch and row index."""


@dataclass(frozen=True, slots=True)
class Bytes:
    """Fixed-width rows of `width` >= 1 bytes, gathered in one operation across all record batches.

    Attributes:
        windows: Per file, a view whose item i is the `width` bytes starting at byte i.
        file, base: int64 [chunks], the file and byte offset of each record batch's row 0.
    """

    windows: tuple[Array, ...]
    file: Array
    base: Array
    width: int

    @classmethod
    def from_files(cls, contents: Sequence[Array], file: Array, base: Array, width: int) -> Bytes:
        windows = tuple(
            np.ndarray((max(0, content.size - width + 1),), f"V{width}", content, strides=(1,)) for content in contents
        )
        return cls(windows, file, base, width)

    def take(self, chunk: Array, row: Array) -> Array:
        """Copy the rows into a new uint8 [B · width] array."""
        offsets = self.base[chunk] + row * self.width
        if len(self.windows) == 1:
            gathered: Array = self.windows[0][offsets]
            return gathered.view(np.uint8)
        gathered = np.empty(len(offsets), f"V{self.width}")
        files = self.file[chunk]
        for number in np.unique(files):
            in_file = files == number
            gathered[in_file] = self.windows[number][offsets[in_file]]
        return gathered.view(np.uint8)


@dataclass(frozen=True, slots=True)
class NumericColumn:
    """A numeric column of fixed shape, gathered as a Tensor [B, *shape]."""

    bytes: Bytes
    dtype: np.dtype[Any]
    shape: tuple[int, ...]

    def take(self, chunk: Array, row: Array) -> Tensor:
        return torch.from_numpy(self.bytes.take(chunk, row).view(self.dtype).reshape(len(row), *self.shape))


@dataclass(frozen=True, slots=True)
class BooleanColumn:
    """A bit-packed boolean column, gathered as a bool Tensor [B, *shape]. `first` is each chunk's starting bit."""

    bytes: Bytes
    first: Array
    shape: tuple[int, ...]

    def take(self, chunk: Array, row: Array) -> Tensor:
        count = prod(self.shape)
        bits = (self.first[chunk] + row * count)[:, None] + np.arange(count)
        octets = self.bytes.take(np.repeat(chunk, count), bits.ravel() >> 3)
        flags = (octets >> (bits.ravel() & 7)) & 1
        return torch.from_numpy(flags.astype(bool).reshape(len(row), *self.shape))


@dataclass(frozen=True, slots=True)
class VariableLengthColumn:
    """A variable-length column. `value` converts each row's bytes, and `combine` combines the B results.

    `ends` holds each row's start and end offset, in units of `unit` bytes from `base`, int64 [chunks].
    """

    ends: tuple[Bytes, Bytes]
    offset_type: np.dtype[Any]
    contents: tuple[Array, ...]
    file: Array
    base: Array
    unit: int
    value: Callable[[Array], Any]
    combine: Callable[[list[Any]], Any] = list

    def take(self, chunk: Array, row: Array) -> Any:
        first, last = (ends.take(chunk, row).view(self.offset_type) for ends in self.ends)
        pieces = zip(
            self.file[chunk].tolist(),
            (self.base[chunk] + first * self.unit).tolist(),
            (self.base[chunk] + last * self.unit).tolist(),
            strict=True,
        )
        return self.combine([self.value(self.contents[file][begin:end]) for file, begin, end in pieces])


@dataclass(frozen=True, slots=True)
class ObjectColumn:
    """A column of any other type, gathered as a list of Python objects."""

    chunks: Sequence[Any]
    name: str
    where: str

    def take(self, chunk: Array, row: Array) -> list[Any]:
        try:
            return [self.chunks[number][i].as_py() for number, i in zip(chunk.tolist(), row.tolist(), strict=True)]
        except (OverflowError, ValueError) as error:  # such as a date after the year 9999
            problem = f"column {self.name!r} has a value that Python cannot represent ({error}). Store it as a number"
            raise DataInvalid(self.where, problem) from error


@dataclass(frozen=True, slots=True)
class FeatureColumn:
    """Several numeric columns, flattened and concatenated to a float32 Tensor [B, features]."""

    columns: Sequence[Column]

    def take(self, chunk: Array, row: Array) -> Tensor:
        parts = (column.take(chunk, row).unsqueeze(-1).flatten(1).float() for column in self.columns)
        return torch.cat(list(parts), dim=1)


def make_column(name: str, layout: Layout, contents: tuple[Array, ...], file: Array) -> Column:
    """Create a column's reader. `contents` are the mapped files; `file`, int64 [chunks], indexes into them."""
    if layout.offsets is None:
        assert layout.dtype is not None
        if layout.dtype == np.bool_:
            return BooleanColumn(
                Bytes.from_files(contents, file, layout.values >> 3, 1), layout.values & 7, layout.shape
            )
        width = layout.dtype.itemsize * prod(layout.shape)
        return NumericColumn(Bytes.from_files(contents, file, layout.values, width), layout.dtype, layout.shape)
    size = layout.offset_type.itemsize
    ends = (
        Bytes.from_files(contents, file, layout.offsets, size),
        Bytes.from_files(contents, file, layout.offsets + size, size),
    )
    unit = layout.dtype.itemsize * prod(layout.shape) if layout.dtype is not None else 1
    combine = stack_images if layout.kind == "image" else list
    return VariableLengthColumn(
        ends, layout.offset_type, contents, file, layout.values, unit, _choose_decoder(name, layout), combine
    )


def _choose_decoder(name: str, layout: Layout) -> Callable[[Array], Any]:
    match layout.kind:
        case "text":
            return lambda content: content.tobytes().decode()
        case "binary":
            return lambda content: content.tobytes()
        case "image":
            return lambda content: decode_image(content.tobytes(), name)
        case _:
            dtype, shape = layout.dtype, layout.shape
            assert dtype is not None
            return lambda content: torch.from_numpy(content.copy().view(dtype).reshape(-1, *shape))


def require_pillow(column: str) -> None:
    """Raise DataInvalid if Pillow is not installed."""
    if find_spec("PIL") is None:
        raise DataInvalid(f"column {column!r}", "holds encoded images, which need Pillow: pip install pillow")


def decode_image(encoded: bytes, column: str) -> Tensor:
    """Return the result of `decode_pixels`. Raises DataInvalid. Cost: 0.1 ms for a 28x28 PNG."""
    try:
        return decode_pixels(encoded)
    except (OSError, SyntaxError, ValueError) as error:
        problem = f"has a value that Pillow cannot decode ({error}). For the raw bytes, select {column}.bytes"
        raise DataInvalid(f"column {column!r}", problem) from error


def stack_images(images: list[Tensor]) -> Tensor | list[Tensor]:
    """Stack the images to [B, channels, height, width] if they all have the same shape and dtype."""
    return torch.stack(images) if len({(image.shape, image.dtype) for image in images}) == 1 else images
