"""A map-style dataset over memory-mapped columns of Arrow, Parquet, CSV or JSON files."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

from ripieno.trainers.data.arrow.column_layout import compute_column_layout
from ripieno.trainers.data.arrow.column_readers import (
    BooleanColumn,
    Column,
    FeatureColumn,
    NumericColumn,
    ObjectColumn,
    make_column,
    require_pillow,
)
from ripieno.trainers.data.arrow.column_selection import Nulls, Selection
from ripieno.trainers.data.arrow.memory_mapped_file import CACHE, MappedFile, map_data_file
from ripieno.trainers.errors import DataInvalid, LabelsMissing, suggest_name
from ripieno.trainers.tabular_files.column_types import list_data_columns
from ripieno.trainers.tabular_files.json_column import JSON
from ripieno.trainers.tabular_files.path_resolution import ENCODING, Paths, resolve_data_files


class ArrowData(Dataset[Any]):
    """A memory-mapped table. Each sample is a tuple in the order of `columns`, such as ("image", "label").

    Files may be larger than memory, and all processes on a host share the mapped pages. Do not modify a file that is in
    use; replace it by renaming. Everything but uncompressed Arrow is converted into `cache`, once per host. A CSV or
    JSON file must fit in memory for that.

    In a batch of B rows, columns become:

    | Arrow type | Batch |
    |---|---|
    | integers, floats, booleans | Tensor [B] of the same type |
    | equal-length lists of these, Hugging Face Array2D …, fixed_shape_tensor | Tensor [B, …] |
    | variable-length lists | list of B Tensors [n, …]; pad them in `transform` or `Task.collate` |
    | Hugging Face Image ({bytes, path}), decoded by Pillow | Tensor [B, channels, height, width], or a list |
    | categories, decimals | as their values; as float64, or as int64 if their scale is 0 |
    | strings, bytes, structs, dates and all others | list of B Python objects |

    Args:
        path: A file, a glob, a folder of files (which may be partitioned, or written by Hugging Face's `save_to_disk`),
            or a list of these.
        columns: Column names; "a.b" is a field of a struct. A list of numeric columns in place of a name gives one
            float32 Tensor [B, features]. Default: all columns except a pandas index.
        transform: Takes a batch's columns and returns the batch, e.g. `lambda x, y: (x / 255, y)`. Random transforms
            must use the global generators of torch, NumPy or Python.
        cache: Folder for converted files, on a local disk with enough space.
        clients: Column that identifies each row's client, for `partition: natural`. In LEAF's files it is "users".
        classes: The values of the last column. Each is replaced by its index in this list.
        nulls: What to do with missing values in the columns used: "error", "drop" their rows, or fill them from a
            mapping of column names to values.
        strings: Columns of CSV and JSON files to read as strings, even if they look like numbers.
        inverse_transform: Takes the model's outputs, or a classifier's indices, to the last column's own units by
            tensor operations, e.g. `lambda y: y**3`. By default, Ripieno finds the inverse of an affine, logarithmic or
            square-root transform.
        encoding: Encoding of CSV and JSON files, such as "cp1252" or "utf-16".

    Raises:
        DataInvalid: A file is missing, damaged or ambiguous, or a column is missing, has nulls or has incompatible
            types in two files.

    Cost: 30 µs per record batch to open; 10 µs for 64 cached rows of 784 bytes and their labels.
    """

    def __init__(
        self,
        path: Paths,
        columns: Sequence[str | Sequence[str]] = (),
        transform: Callable[..., Any] | None = None,
        cache: str | Path = CACHE,
        clients: str = "",
        classes: Sequence[Any] = (),
        nulls: Nulls = "error",
        strings: Collection[str] = (),
        inverse_transform: Callable[[Tensor], Tensor] | None = None,
        encoding: str = ENCODING,
    ) -> None:
        data_files = resolve_data_files(path, encoding)
        self._arguments = (path, columns, transform, cache, clients, classes, nulls, strings)
        self._inverse_transform, self._encoding = inverse_transform, data_files[0].encoding
        self._where, self._clients, self.transform = str(path), clients, transform
        self._classes, self._strings = list(classes), strings
        self._placeholder: Tensor | None = None  # stands in for the last column, which the files lack
        folder = Path(cache).expanduser()
        self._sources = [map_data_file(file, folder, strings) for file in data_files]
        known = self._sources[0].schema.names
        for name in strings:
            if name not in known:
                raise DataInvalid(
                    self._where, f"the argument `strings` names the unknown column {name!r}{suggest_name(name, known)}"
                )
        self.columns = tuple(columns) or tuple(list_data_columns(self._sources[0].schema))
        names = [name for entry in self.columns for name in ([entry] if isinstance(entry, str) else entry)]
        if not names or (classes and not isinstance(self.columns[-1], str)):
            raise DataInvalid(self._where, "has no label column for `classes`" if names else "has no columns")
        if not (inverse_transform is None or callable(inverse_transform)):
            raise DataInvalid(self._where, f"`inverse_transform` is {inverse_transform!r}, but must be a function")
        if classes and inverse_transform:
            raise DataInvalid(self._where, "has both `classes` and `inverse_transform`; remove one of them")
        self._selection = Selection([*names, *([clients] if clients else [])], nulls, names[-1], list(classes))
        files = self._selection.apply(self._sources, folder)
        ends = np.cumsum([len(batch) for file in files for batch in file.batches])
        if not len(ends):
            raise DataInvalid(self._where, "contains no rows" + (" without nulls" if nulls == "drop" else ""))
        self._rows, self._starts = int(ends[-1]), np.concatenate([[0], ends[:-1]])
        self._unstackable = ""  # why batches need a transform, if they do
        self._columns = [
            self._open_column(entry, files) if isinstance(entry, str) else self._open_features(entry, files)
            for entry in self.columns
        ]

    @staticmethod
    def read_column_names(path: Paths, cache: str | Path = CACHE, encoding: str = ENCODING) -> list[str]:
        """Return the names from which `columns` can choose, whatever the columns hold.

        Args:
            path: As for `ArrowData`. Only the first file is read.
            cache: As for `ArrowData`.
            encoding: As for `ArrowData`.

        Returns:
            All columns except a pandas index, in the file's order.

        Raises:
            DataInvalid: The file is missing, damaged or ambiguous.
        """
        first = map_data_file(resolve_data_files(path, encoding)[0], Path(cache).expanduser(), ())
        return list(list_data_columns(first.schema))

    def _open_column(self, name: str, files: Sequence[MappedFile]) -> Column:
        chunks = [batch.column(name) for file in files for batch in file.batches]
        numbers = np.array([number for number, file in enumerate(files) for _ in file.batches])
        layout = compute_column_layout(name, chunks, [files[int(number)].address for number in numbers], self._where)
        if layout.kind == "list":
            self._unstackable = f"column {name!r} has rows of different length. Pad the rows to one length"
        if layout.kind == "irregular":
            self._unstackable = (
                f"column {name!r} has lists with nulls or of different lengths. Fill in the nulls and pad the lists "
                "to one length"
            )
        if layout.kind == "image":
            require_pillow(name)
        if layout.kind in ("irregular", "objects"):
            return ObjectColumn(chunks, name, self._where)
        return make_column(name, layout, tuple(file.content for file in files), numbers)

    def _open_features(self, names: Sequence[str], files: Sequence[MappedFile]) -> Column:
        columns = [self._open_column(name, files) for name in names]
        for name, column in zip(names, columns, strict=True):
            if not isinstance(column, NumericColumn | BooleanColumn):
                problem = (
                    f"column {name!r} is {files[0].schema.field(name).type}, but columns that are grouped in a list in "
                    "`columns` must hold "
                )
                raise DataInvalid(
                    self._where, f"{problem}numbers of a fixed shape. Convert the column to numbers in a transform"
                )
        return FeatureColumn(columns)

    def __len__(self) -> int:
        return self._rows

    def __getitem__(self, index: int) -> Any:
        return self.__getitems__([index + self._rows if index < 0 else index])[0]

    def __getitems__(self, indices: list[int]) -> list[Any]:
        """Return the rows as separate samples, for a custom `Task.collate`. Raises IndexError."""
        if self.transform is None:
            return list(zip(*self._gather(torch.tensor(indices)), strict=True))
        return [_unbatch(self.transform(*batch)) for batch in self._gather_singly(indices)]

    def _gather_singly(self, indices: list[int]) -> Iterator[tuple[Any, ...]]:
        """Return a batch of one for each row. Numbers are gathered at once, which is much faster for many columns."""
        if indices and all(isinstance(each, NumericColumn | BooleanColumn | FeatureColumn) for each in self._columns):
            columns = self._gather(torch.tensor(indices))
            return (tuple(column[row : row + 1].clone() for column in columns) for row in range(len(indices)))
        return (self._gather(torch.tensor([index])) for index in indices)

    def batch_of(self, indices: Tensor) -> Any:
        """Gather rows into a batch and apply the transform.

        Args:
            indices: Row numbers, int64 [B].

        Returns:
            The result of `transform`, or a tuple with one entry per column.

        Raises:
            IndexError: An index is out of range.
            DataInvalid: A column has variable-length rows and there is no transform.
        """
        batch = self._gather(indices)
        if self.transform is not None:
            return self.transform(*batch)
        if self._unstackable:
            raise DataInvalid(self._where, f"{self._unstackable} in Task.collate, or in a transform")
        return batch

    def _gather_targets(self, indices: Tensor) -> Tensor | None:
        """Return these rows of the last column, untransformed, if it holds numbers that are targets and not classes."""
        last = self._columns[-1]
        if len(self._columns) == 1 or self._placeholder is not None or self._classes:
            return None
        return last.take(*self._locate(indices)) if isinstance(last, NumericColumn | FeatureColumn) else None

    def _locate(self, indices: Tensor) -> tuple[Any, Any]:
        """Return the record batch of each row, and its position there. Raises IndexError."""
        rows = indices.numpy()
        if len(rows) and not 0 <= rows.min() <= rows.max() < self._rows:
            raise IndexError(
                f"a row index is out of range for {self._rows:,} rows: the batch's smallest index is {rows.min()} and "
                f"its largest is {rows.max()}"
            )
        chunk = self._starts.searchsorted(rows, "right") - 1
        return chunk, rows - self._starts[chunk]

    def _gather(self, indices: Tensor) -> tuple[Any, ...]:
        chunk, row = self._locate(indices)
        columns = tuple(column.take(chunk, row) for column in self._columns)
        if self._placeholder is None:
            return columns
        return (*columns, self._placeholder.expand(len(row), *self._placeholder.shape[1:]).clone())

    def with_files(self, path: Paths, encoding: str = ENCODING) -> ArrowData:
        """Read other files in the same way, for prediction. No row is dropped.

        Args:
            path: Files with the same columns. If the last one is absent or not filled with valid labels, a placeholder
                takes its place, and `Task.predict` gets None as the targets.
            encoding: Their encoding.

        Returns:
            The new dataset.

        Raises:
            DataInvalid: As in the constructor.
        """
        _, _, _, cache, _, classes, nulls, strings = self._arguments
        fills = dict(nulls) if isinstance(nulls, Mapping) else {}
        known = map_data_file(resolve_data_files(path, encoding)[0], Path(cache).expanduser()).schema.names

        def read(columns: Sequence[Any], classes: Sequence[Any]) -> ArrowData:
            used = [name for entry in columns for name in ([entry] if isinstance(entry, str) else entry)]
            filled = {name: value for name, value in fills.items() if name in used}
            texts = [name for name in strings if name in known]
            return ArrowData(
                path, columns, self.transform, cache, "", classes, filled, texts, self._inverse_transform, encoding
            )

        if len(self.columns) == 1:
            return read(self.columns, classes)
        with suppress(DataInvalid):
            return read(self.columns, classes)
        unlabeled, label = read(self.columns[:-1], ()), self._gather(torch.tensor([0]))[-1]
        if not isinstance(label, Tensor):
            raise DataInvalid(str(path), f"needs the column {self.columns[-1]!r}. Add it, or define Task.load_files")
        unlabeled._classes, unlabeled._placeholder = self._classes, label
        return unlabeled

    def list_unread_columns(self) -> list[str]:
        """List the columns that the dataset does not use.

        Returns:
            The names that all files have, but that are not in `columns`.
        """
        read = {*self._selection.names, *(name.partition(".")[0] for name in self._selection.names)}
        common = set.intersection(*(set(source.schema.names) for source in self._sources))
        return [name for name in list_data_columns(self._sources[0].schema) if name in common - read]

    @property
    def labels(self) -> Tensor:
        """The last column, untransformed, [samples].

        Raises:
            LabelsMissing: The column is not numeric.
        """
        last = self._columns[-1]
        if not isinstance(last, NumericColumn):
            raise LabelsMissing(f"the last column, {self.columns[-1]!r}, is not numeric; list its values in `classes`")
        chunk = np.repeat(np.arange(len(self._starts)), np.diff([*self._starts, self._rows]))
        return last.take(chunk, np.arange(self._rows) - self._starts[chunk])

    @property
    def clients(self) -> np.ndarray[Any, Any]:
        """The client of each row, [samples].

        Raises:
            AttributeError: The argument `clients` was not given.
        """
        if not self._clients:
            raise AttributeError("no client column was given: use ArrowData(…, clients=NAME)")
        return self.column(self._clients)

    def column(self, name: str) -> np.ndarray[Any, Any]:
        """Load any column of the files into memory.

        Args:
            name: Column name; need not be in `columns`.

        Returns:
            An array with one value per sample.

        Raises:
            DataInvalid: The column does not exist.
        """
        chunks = self._selection.read_column(self._sources, name)
        if chunks[0].type == JSON:
            return np.fromiter((value for chunk in chunks for value in chunk.to_pylist()), object)
        return np.concatenate([chunk.to_numpy(zero_copy_only=False) for chunk in chunks])

    def __reduce__(self) -> tuple[Any, ...]:
        state = {"_classes": self._classes, "_placeholder": self._placeholder}
        arguments = (*self._arguments, self._inverse_transform, self._encoding)
        return type(self), arguments, state  # another process maps the files itself


def _unbatch(batch: Any) -> Any:
    """Extract the sample from a batch of one."""
    if isinstance(batch, dict):
        return {name: _unbatch(value) for name, value in batch.items()}
    if isinstance(batch, tuple):
        return tuple(_unbatch(value) for value in batch)
    return batch[0]
