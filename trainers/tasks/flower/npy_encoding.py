"""NumPy's `.npy` format, in which Flower sends arrays.

For a small array, `numpy.save` and `numpy.load` spend most of their time on the header. A model's headers are the same
in every message, so they are cached.
"""

from __future__ import annotations

from functools import lru_cache
from io import BytesIO
from math import prod
from typing import Any

import numpy as np
from numpy.lib import format as npy
from numpy.typing import NDArray

MAGIC = npy.magic(1, 0)
LENGTH_END = len(MAGIC) + 2  # the header's length follows the magic string
CACHED_HEADERS = 1024


def encode_npy(array: NDArray[Any]) -> bytes:
    """Return the bytes of `numpy.save`, in C order."""
    return _write_header(array.dtype, array.shape) + array.tobytes()


def count_header_bytes(data: bytes) -> int:
    """Return the number of bytes before the elements; 0 for another format."""
    return LENGTH_END + int.from_bytes(data[len(MAGIC) : LENGTH_END], "little") if data.startswith(MAGIC) else 0


def decode_npy(data: bytes) -> NDArray[Any]:
    """Return the array of `numpy.load`, in C order. Raises ValueError for pickled objects and truncated data."""
    if not data.startswith(MAGIC):
        return np.asarray(np.load(BytesIO(data), allow_pickle=False), order="C")
    start = count_header_bytes(data)
    shape, is_fortran, dtype = _read_header(data[len(MAGIC) : start])
    elements = np.frombuffer(data, dtype, prod(shape), start)
    return elements.reshape(shape, order="F" if is_fortran else "C").copy()


@lru_cache(CACHED_HEADERS)
def _write_header(dtype: np.dtype[Any], shape: tuple[int, ...]) -> bytes:
    file = BytesIO()
    npy.write_array_header_1_0(file, {"descr": npy.dtype_to_descr(dtype), "fortran_order": False, "shape": shape})
    return file.getvalue()


@lru_cache(CACHED_HEADERS)
def _read_header(header: bytes) -> tuple[tuple[int, ...], bool, np.dtype[Any]]:
    return npy.read_array_header_1_0(BytesIO(header))
