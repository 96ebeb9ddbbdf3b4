"""The tensor type of an Arrow column, and the offsets of its values in the mapped files."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, TypeAlias

import numpy as np
import pyarrow as pa
import pyarrow.types as of

from ripieno.trainers.errors import DataInvalid

Array: TypeAlias = np.ndarray[Any, Any]

OFFSET, LARGE_OFFSET = np.dtype(np.int32), np.dtype(np.int64)


@dataclass(frozen=True, slots=True)
class Layout:
    """The type and location of a column.

    Attributes:
        kind: "numbers" has `shape` per row; "list" has [n, *shape] with varying n; "text", "binary" and "image"
            are encoded bytes. "irregular" lists of numbers and all other "objects" are read by pyarrow.
        values: int64 [chunks], file offset of each record batch's first value, in bytes (bits for booleans).
        offsets: For variable-length columns, file offset of each record batch's offsets, of type `offset_type`.
    """

    kind: Literal["numbers", "list", "text", "binary", "image", "irregular", "objects"]
    dtype: np.dtype[Any] | None = None
    shape: tuple[int, ...] = ()
    values: Array = field(default_factory=lambda: np.empty(0, np.int64))
    offsets: Array | None = None
    offset_type: np.dtype[Any] = OFFSET


def compute_column_layout(name: str, chunks: Sequence[Any], addresses: Sequence[int], where: str) -> Layout:
    """Compute a column's layout.

    Args:
        chunks: The column's arrays, non-empty, without nulls and of one type.
        addresses: Memory address of each chunk's file.
    Raises:
        DataInvalid: Images are given by path, or tensors are permuted.
    Cost: reads the offsets of list columns to check whether all rows have the same length; nothing else.
    """
    kind = chunks[0].type
    if of.is_struct(kind) and {kind.field(number).name for number in range(kind.num_fields)} == {"bytes", "path"}:
        chunks = [chunk.field("bytes") for chunk in chunks]
        if any(chunk.null_count for chunk in chunks):
            raise DataInvalid(
                where,
                f"column {name!r} holds image paths instead of bytes. Store the image bytes in the file, or select the "
                f"column {name}.path to get the paths",
            )
        return _make_bytes_layout("image", chunks, addresses)
    if of.is_string(kind) or of.is_large_string(kind):
        return _make_bytes_layout("text", chunks, addresses)
    if of.is_binary(kind) or of.is_large_binary(kind):
        return _make_bytes_layout("binary", chunks, addresses)
    dimensions, values, has_nulls = _flatten_lists([_unwrap_extension(chunk) for chunk in chunks])
    element = values[0].type
    if not (of.is_integer(element) or of.is_floating(element) or of.is_boolean(element)):
        return Layout("objects")
    dtype: np.dtype[Any] = np.dtype(element.to_pandas_dtype())
    if isinstance(kind, pa.FixedShapeTensorType):
        if kind.permutation not in (None, list(range(len(kind.shape)))):
            raise DataInvalid(
                where,
                f"column {name!r} is {kind}, whose tensors have permuted dimensions. Store them without a permutation",
            )
        dimensions = list(kind.shape)
    ragged = bool(dimensions) and not dimensions[0] and not of.is_fixed_size_list(kind)
    sizes = dimensions[1:] if ragged else dimensions
    shape = tuple(size for size in sizes if size)
    if has_nulls or len(shape) < len(sizes) or (ragged and dtype == np.bool_):
        return Layout("irregular")
    offsets = _to_file_offsets([_get_address(array, dtype) for array in values], addresses, bits=dtype == np.bool_)
    if not ragged:
        return Layout("numbers", dtype, shape, offsets)
    lists = [_unwrap_extension(chunk) for chunk in chunks]
    children = [array.values for array in lists]  # offsets are relative to the unsliced array
    for _ in shape:
        children = [array.flatten() for array in children]
    offsets = _to_file_offsets([_get_address(array, dtype) for array in children], addresses)
    return Layout("list", dtype, shape, offsets, *_locate_offsets(lists, addresses))


def _unwrap_extension(array: Any) -> Any:
    while isinstance(array, pa.ExtensionArray):
        array = array.storage
    return array


def _flatten_lists(chunks: list[Any]) -> tuple[list[int | None], list[Any], bool]:
    """Return each list level's length (None if it varies), each chunk's innermost values, and whether any is null."""
    dimensions: list[int | None] = []
    has_nulls = False
    while of.is_fixed_size_list(chunks[0].type) or of.is_list(chunks[0].type) or of.is_large_list(chunks[0].type):
        dimensions.append(_find_list_length(chunks))
        chunks = [chunk.flatten() for chunk in chunks]
        has_nulls |= any(chunk.null_count for chunk in chunks)
    return dimensions, chunks, has_nulls


def _find_list_length(chunks: Sequence[Any]) -> int | None:
    """Return the common length of all lists in these arrays; None if they differ."""
    if of.is_fixed_size_list(chunks[0].type):
        return int(chunks[0].type.list_size)
    sizes = {int(size) for chunk in chunks for size in np.unique(np.diff(chunk.offsets.to_numpy()))[:2]}
    return sizes.pop() if len(sizes) == 1 else None


def _make_bytes_layout(
    kind: Literal["text", "binary", "image"], chunks: Sequence[Any], addresses: Sequence[int]
) -> Layout:
    contents = [chunk.buffers()[2] for chunk in chunks]  # None where all are empty
    offsets = _to_file_offsets([0 if content is None else content.address for content in contents], addresses)
    return Layout(kind, None, (), offsets, *_locate_offsets(chunks, addresses))


def _locate_offsets(chunks: Sequence[Any], addresses: Sequence[int]) -> tuple[Array, np.dtype[Any]]:
    kind = chunks[0].type
    large = of.is_large_list(kind) or of.is_large_string(kind) or of.is_large_binary(kind)
    offset_type: np.dtype[Any] = LARGE_OFFSET if large else OFFSET
    return _to_file_offsets([_get_address(chunk, offset_type) for chunk in chunks], addresses), offset_type


def _get_address(array: Any, dtype: np.dtype[Any]) -> int:
    """Return the address of the array's first value or offset; in bits for booleans."""
    address, first = int(array.buffers()[1].address), int(array.offset)
    return 8 * address + first if dtype == np.bool_ else address + first * dtype.itemsize


def _to_file_offsets(buffers: Sequence[int], addresses: Sequence[int], *, bits: bool = False) -> Array:
    scale = 8 if bits else 1
    return np.array([buffer - scale * file for buffer, file in zip(buffers, addresses, strict=True)], np.int64)
