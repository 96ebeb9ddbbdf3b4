"""A language modeling dataset: concatenated documents from mapped files, cut into windows."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.types as of
import torch
from torch import Tensor
from torch.utils.data import Dataset

from ripieno.trainers.data.arrow.column_readers import Array
from ripieno.trainers.data.arrow.memory_mapped_file import CACHE, map_data_file
from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.tabular_files.column_types import get_column, select_schema
from ripieno.trainers.tabular_files.path_resolution import ENCODING, Paths, resolve_data_files


class Tokens(Dataset[Any]):
    """Pairs of `window` input tokens and their next-token targets, int64, without padding.

    Documents are concatenated in file order and a window may span two, so end each document with an end-of-text token.
    Only the final tokens that do not fill a window are dropped. Files are mapped as in `ArrowData` and may be larger
    than memory.

    Args:
        path: See `ArrowData`.
        window: Tokens per sample, >= 1.
        column: Column with a list of integers per document, or one integer per row.
        cache: See `ArrowData`.
        encoding: See `ArrowData`.

    Raises:
        DataInvalid: A file is missing or damaged, the column is missing or has another type, or there are too few
            tokens for one window.

    Cost: 30 µs per record batch to open; Parquet is converted in batches of 1,024 rows.
    """

    def __init__(
        self, path: Paths, window: int, column: str = "input_ids", cache: str | Path = CACHE, encoding: str = ENCODING
    ) -> None:
        files = resolve_data_files(path, encoding)
        self._arguments = (path, window, column, cache, files[0].encoding)
        self._window, self._parts = window, list[Array]()
        folder = Path(cache).expanduser()
        for file in files:
            opened = map_data_file(file, folder)
            select_schema({file.path: opened.schema}, [column])
            chunks = (get_column(batch, column) for batch in opened.batches)
            self._parts += [_flatten_tokens(chunk, str(file.path), column) for chunk in chunks]
        self._ends = np.cumsum([len(part) for part in self._parts])
        if not self._parts or self._ends[-1] <= window:
            raise DataInvalid(str(path), f"holds fewer than {window + 1:,} tokens")

    def __len__(self) -> int:
        return int(self._ends[-1] - 1) // self._window

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        seen, following = self.batch_of(torch.tensor([index + len(self) if index < 0 else index]))
        return seen[0], following[0]

    def batch_of(self, indices: Tensor) -> tuple[Tensor, Tensor]:
        """Gather windows into a batch.

        Args:
            indices: Window numbers, int64 [B].

        Returns:
            Inputs and targets, both [B, window].

        Raises:
            IndexError: An index is out of range.
        """
        starts = indices.tolist()
        if starts and not 0 <= min(starts) <= max(starts) < len(self):
            raise IndexError(
                f"an index is out of range for {len(self):,} token windows: the batch's smallest index is "
                f"{min(starts)} and its largest is {max(starts)}"
            )
        rows = np.empty((len(starts), self._window + 1), np.int64)
        for row, number in zip(rows, starts, strict=True):
            self._read(number * self._window, row)
        text = torch.from_numpy(rows)
        return text[:, :-1], text[:, 1:]

    def _read(self, start: int, row: Array) -> None:
        """Fill `row` with tokens, starting at global position `start`."""
        number, done = int(self._ends.searchsorted(start, "right")), 0
        offset = start - int(self._ends[number]) + len(self._parts[number])
        while done < len(row):
            piece = self._parts[number][offset : offset + len(row) - done]
            row[done : done + len(piece)] = piece
            done, number, offset = done + len(piece), number + 1, 0

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), self._arguments  # another process maps the files itself


def _flatten_tokens(column: Any, file: str, name: str) -> Array:
    """Return a column's tokens as a flat array, without copying. Raises DataInvalid."""
    lists = of.is_list(column.type) or of.is_large_list(column.type) or of.is_fixed_size_list(column.type)
    values = column.flatten() if lists else column
    if not of.is_integer(values.type) or column.null_count or values.null_count:
        raise DataInvalid(
            file, f"column {name!r} is {column.type}, but must be integers or lists of them, without nulls"
        )
    array: Array = values.to_numpy(zero_copy_only=True)
    return array
