"""Reading of CSV and TSV files as spreadsheets and scripts write them.

pyarrow parses the rows. The csv module reads a sample, in which the separator and the header are found. It also finds
the line of an error, and takes over where pyarrow gives up.
"""

from __future__ import annotations

import csv
import io
import re
import sys
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from itertools import batched, islice
from math import isclose
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc
from pyarrow.csv import ConvertOptions, ParseOptions, ReadOptions, read_csv

from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.tabular_files.column_types import INDEX_COLUMN
from ripieno.trainers.tabular_files.csv_values import infer_types, strip_cells
from ripieno.trainers.tabular_files.path_resolution import ENCODING, get_suffix
from ripieno.trainers.tabular_files.text_decoding import read_as_utf8

SEPARATORS = "\t;|,"  # ties go to the first, because commas also occur in numbers
SAMPLED_ROWS = 200  # to detect the separator and the header
CHUNK_ROWS = 4_096  # held as Python objects at a time
BLOCK_BYTES, COLUMN_BYTES = 1 << 20, 4_096  # the least that pyarrow parses at a time, in all and per column
TOTAL_LABEL = re.compile(r"((grand )?totals?|sum|summe|gesamt):?", re.IGNORECASE)


class Verbatim(tuple[str, ...]):
    """Columns to read as strings that also keep the spaces within their quotes and at their ends.

    Unquoted cells keep those too, unless the header has a space after each separator.
    """


class Row(NamedTuple):
    """The cells of a row, and the lines of the file that it spans."""

    line: int
    last_line: int
    cells: list[str]


class Delimited(NamedTuple):
    """A parsed file, and a function that returns the line on which one of its rows starts."""

    table: Any
    find_line: Callable[[int], int]


class _Text(NamedTuple):
    """A file's content in UTF-8, and its dialect."""

    file: Path
    content: bytes
    separator: str
    quoted: bool = True

    def iterate_rows(self, after_line: int = 0, **options: Any) -> Iterator[Row]:
        """Yield the rows that are not empty. The options are those of `csv.reader`."""
        options = {"skipinitialspace": True, "strict": True} | options
        quoting: Any = csv.QUOTE_MINIMAL if self.quoted else csv.QUOTE_NONE
        reader = csv.reader(self.iterate_lines(), delimiter=self.separator, quoting=quoting, **options)
        while True:
            line, limit = reader.line_num + 1, csv.field_size_limit(sys.maxsize)
            try:
                cells = next(reader, None)
            except csv.Error as error:
                fix = 'Enclose the whole cell in quotes, and write a quote inside it as ""'
                raise DataInvalid(str(self.file), f"line {line} has an unbalanced quote ({error}). {fix}") from None
            finally:
                csv.field_size_limit(limit)
            if cells is None:
                return
            if line > after_line and any(map(str.strip, cells)):
                yield Row(line, reader.line_num, cells)

    def iterate_lines(self) -> Iterator[str]:
        return io.TextIOWrapper(io.BytesIO(self.content), "utf-8", newline="")

    def has_plain_quotes(self, inside: str = '[^"]') -> bool:
        """Return whether each quoted cell starts and ends at its separators. pyarrow would misread others silently."""
        if not self.quoted or b'"' not in self.content:
            return True
        edge = rf"{re.escape(self.separator)}\r\n"
        cells = rf'(?<![^{edge}])"{inside}*+(?:"[{edge}]?+"{inside}*+)*+"(?![^{edge}])'
        literal = rf'(?<=[^{edge}])(?<![{edge} ] )(?<!^ )"'  # as in 5" disk, but not after padding
        return bool(re.fullmatch(rf'(?:[^"]*+(?:{cells}|{literal}))*+[^"]*+'.encode(), self.content))

    def remove_padding(self, everywhere: bool) -> _Text:
        """Remove the spaces before quoted cells, or before all cells."""
        start = rf"(?:(?<={re.escape(self.separator)})|(?<![^\r\n]))"
        cell = r' *+("[^"]*+(?:""[^"]*+)*+"?)' if self.quoted else "((?!))"
        return self._replace(content=re.sub(f"{start}(?:{cell}{'| +' * everywhere})".encode(), rb"\1", self.content))


def read_delimited(file: Path, strings: Collection[str] = (), encoding: str = ENCODING) -> Delimited:
    """Read a CSV or TSV file with a header row, skipping empty rows and titles above the header.

    Args:
        strings: Columns to keep as strings. The types of the others are inferred; see `infer_types`.
    Raises:
        DataInvalid: The file has no header, or a row does not match it.
    """
    text = _detect_quoting(_detect_separator(_Text(file, read_as_utf8(file, encoding), ",")))
    sample = [row._replace(cells=[*map(str.strip, row.cells)]) for row in islice(text.iterate_rows(), SAMPLED_ROWS)]
    if not sample:
        raise DataInvalid(str(file), "the file is empty")
    header = sample[_find_header(sample)]
    rows, lines = text.iterate_rows(header.last_line), list[int]()

    def find_line(row: int) -> int:
        lines.extend(later.line for later in islice(rows, max(0, row + 1 - len(lines))))
        return lines[row]

    verbatim = strings if isinstance(strings, Verbatim) else ()
    written = _read_cells(text, header, _find_width(sample)[0], bool(verbatim))
    names, columns = written.column_names, [*map(strip_cells, written.columns)]
    cells = pa.table([written[n] if n in verbatim else column for n, column in zip(names, columns, strict=True)], names)
    if (empty := _match_rows(columns, [""] * len(names))) is not None:
        cells, columns = cells.filter(pc.invert(empty)), pa.table(columns, names).filter(pc.invert(empty)).columns
    is_named = len(names) > 1 and not all(map(str.isdigit, filter(None, header.cells)))
    if is_named and (repeats := _match_rows(columns, header.cells)) is not None:
        problem = f"line {find_line(pc.index(repeats, True).as_py())} repeats the header in line {header.line}"
        fix = "Remove the repeated line or, if that line is data, rename a column in the header"
        raise DataInvalid(str(file), f"{problem}. {fix}")
    unnamed = (name for name in names if name == INDEX_COLUMN or name.startswith("Unnamed: "))
    cells = cells.drop_columns([name for name in unnamed if cells[name].null_count == len(cells)])
    table = infer_types(cells, find_line, text.separator, strings)
    _require_header(table, file)
    _reject_totals(table, cells, find_line, file)
    return Delimited(table, find_line)


def _detect_separator(text: _Text) -> _Text:
    """Choose the separator that gives the largest fraction of rows the same number of cells, two or more."""
    if declared := re.fullmatch(r'"?sep=(.)"?[\r\n]*', next(text.iterate_lines(), "")):  # Excel's convention
        return text._replace(separator=declared[1])
    if get_suffix(text.file) == ".tsv":
        return text._replace(separator="\t")

    def measure_regularity(separator: str) -> float:
        rows = list(islice(text._replace(separator=separator).iterate_rows(strict=False), SAMPLED_ROWS))
        width, count = _find_width(rows)
        return count / len(rows) if width > 1 else 0.0

    scores = {separator: measure_regularity(separator) for separator in SEPARATORS}
    return text._replace(separator=max(scores, key=scores.__getitem__)) if any(scores.values()) else text


def _detect_quoting(text: _Text) -> _Text:
    """Recognize a tab-separated file whose quotes are ordinary characters, as in many text corpora."""
    if text.separator != "\t" or text.has_plain_quotes(inside=r'[^"\r\n]'):
        return text
    with suppress(DataInvalid):
        if all(row.line == row.last_line for row in text.iterate_rows()):
            return text
    return text._replace(quoted=len({line.count("\t") for line in text.iterate_lines() if not line.isspace()}) > 1)


def _find_width(rows: Sequence[Row]) -> tuple[int, int]:
    """Return the most common number of cells (the largest, in a tie), and how many rows have it."""
    widths = Counter(len(row.cells) for row in rows)
    return max(widths.items(), key=lambda item: item[::-1], default=(0, 0))


def _find_header(rows: Sequence[Row]) -> int:
    """Return the index of the first row that fills more than half of the columns in use. Earlier rows are titles."""
    width, _ = _find_width(rows)
    used = len({column for row in rows for column, cell in enumerate(row.cells[:width]) if cell})
    for number, row in enumerate(rows):
        filled = sum(map(bool, row.cells))
        if 2 * filled > used or (not row.cells[0] and filled == used - 1):  # pandas leaves its index unnamed
            return number
    return 0


def _name_columns(header: Row, file: Path) -> list[str]:
    names = header.cells[: max(number for number, name in enumerate(header.cells) if name) + 1]
    names = [name or f"Unnamed: {number}" for number, name in enumerate(names)]
    names = [INDEX_COLUMN if name == "Unnamed: 0" else name for name in names]
    if repeated := [name for name, count in Counter(names).items() if count > 1]:
        problem = f"the header in line {header.line} has the name {repeated[0]!r} twice. Give each column its own name"
        raise DataInvalid(str(file), problem)
    return names


def _read_cells(text: _Text, header: Row, width: int, is_verbatim: bool) -> Any:
    """Return the rows below the header as a table of unstripped strings, with nulls for empty cells."""
    names, separator = _name_columns(header, text.file), text.separator
    written = "".join(islice(text.iterate_lines(), header.line - 1, header.last_line))
    is_padded = is_verbatim and 0 < written.count(separator) == written.count(f"{separator} ")
    everywhere = is_padded or separator == " "
    is_plain = not everywhere and text.has_plain_quotes()
    if not is_plain:
        text = text.remove_padding(everywhere)
        is_plain = text.has_plain_quotes()
    if is_plain and separator.isascii() and b"\0" not in text.content:  # see apache/arrow#50481
        with suppress(pa.ArrowInvalid, pa.ArrowCancelled):  # ragged rows, a row beyond a block, or a handled signal
            return _parse_with_pyarrow(text, header, names, width)
    schema, batches = pa.schema([(name, pa.string()) for name in names]), []
    for chunk in batched(text.iterate_rows(header.last_line, skipinitialspace=False), CHUNK_ROWS, strict=False):
        for row in chunk:
            if len(row.cells) < len(names) or any(map(str.strip, row.cells[len(names) :])):
                problem = f"line {row.line} has {len(row.cells)} cells, but the header in line {header.line} has "
                fix = "Give every row one cell per column, and put quotes around cells that contain the separator"
                raise DataInvalid(str(text.file), f"{problem}{len(names)}. {fix}")
        batches.append(pa.record_batch([[row.cells[n] or None for row in chunk] for n in range(len(names))], schema))
    return pa.Table.from_batches(batches, schema)


def _parse_with_pyarrow(text: _Text, header: Row, names: list[str], width: int) -> Any:
    """Parse rows of `width` cells, of which those without a name must be empty. Raises pa.ArrowInvalid."""
    above = "".join(islice(text.iterate_lines(), header.last_line)).rstrip("\r\n")
    body = memoryview(text.content)[len(above.encode()) :]
    block = max(BLOCK_BYTES, width * COLUMN_BYTES)
    while ord("\r") in body[block - 1 :: block]:  # pyarrow drops the LF of a quoted CRLF that spans two blocks
        block += block // 64 + 1
    kinds = {str(number): pa.string() if number < len(names) else pa.null() for number in range(max(width, len(names)))}
    table = read_csv(
        pa.py_buffer(body),
        ReadOptions(use_threads=False, block_size=block, column_names=[*kinds]),
        ParseOptions(
            delimiter=text.separator,
            quote_char=text.quoted and '"',
            newlines_in_values=text.quoted and b'"' in text.content,
            invalid_row_handler=lambda row: "error" if row.text.replace(text.separator, "").strip() else "skip",
        ),
        ConvertOptions(check_utf8=False, column_types=kinds, null_values=[""], strings_can_be_null=True),
    )
    return pa.table(table.columns[: len(names)], names)


def _match_rows(columns: Sequence[Any], cells: Sequence[str]) -> Any:
    """Return a mask of the rows that have these cells, or None if there is no such row."""
    mask = True
    for column, cell in zip(columns, cells, strict=False):
        mask = pc.and_(mask, pc.equal(column, cell) if cell else column.is_null())
        if not pc.any(mask).as_py():
            return None
    return mask


def _require_header(table: Any, file: Path) -> None:
    """Reject a first row that is data. Names such as 0, 1, 2 are pandas' default, and pass."""
    names = [field.name for field in table.schema if is_numeric(field.type) and field.name != INDEX_COLUMN]
    numbered = len(names) > 1 and names == [str(number) for number in range(len(names))]
    if names and not numbered and all(re.fullmatch(r"[-+]?[0-9.,]+([eE][-+]?[0-9]+)?", name) for name in names):
        found = ", ".join(name[:20] for name in table.column_names[:5])
        raise DataInvalid(str(file), f"the first row ({found}) is data, not a header. Add a row of column names")


def _reject_totals(table: Any, cells: Any, find_line: Callable[[int], int], file: Path) -> None:
    if len(table) < 3 or not any(TOTAL_LABEL.fullmatch(column[-1].as_py() or "") for column in cells.columns):
        return
    for column in table.columns:
        last = column[-1].as_py() if is_numeric(column.type) else None
        if last and isclose(last, pc.sum(column[:-1]).as_py() or 0, rel_tol=1e-3):
            raise DataInvalid(
                str(file), f"line {find_line(len(table) - 1)} holds the totals of the other rows. Remove it"
            )


def is_numeric(kind: Any) -> bool:
    return bool(pa.types.is_integer(kind) or pa.types.is_floating(kind))
