"""Reading of CSV and TSV files as spreadsheets and scripts write them."""

from __future__ import annotations

import csv
import re
import sys
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from itertools import chain, islice
from math import isclose
from pathlib import Path
from typing import IO, Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.tables.column_types import INDEX_COLUMN
from ripieno.trainers.tables.csv_type_inference import infer_types, is_numeric
from ripieno.trainers.tables.path_resolution import get_suffix
from ripieno.trainers.tables.text_decoding import open_text

SEPARATORS = "\t;|,"  # ties go to the first, because commas also occur in numbers
SAMPLED_ROWS = 200  # to detect the separator and the header
CHUNK_ROWS = 4_096  # held as Python objects at a time
TOTAL_LABEL = re.compile(r"((grand )?totals?|sum|summe|gesamt):?", re.IGNORECASE)


class Row(NamedTuple):
    """The cells of a row, stripped of surrounding spaces, and the lines of the file that it spans."""

    line: int
    last_line: int
    cells: list[str]


class Delimited(NamedTuple):
    """A parsed file, and the line on which each of its rows starts."""

    table: Any
    lines: Sequence[int]


def read_delimited(file: Path, strings: Collection[str] = ()) -> Delimited:
    """Read a CSV or TSV file with a header row, skipping empty rows and titles above the header.

    Args:
        strings: Columns to keep as strings. The types of the others are inferred; see `infer_types`.
    Raises:
        DataInvalid: The file has no header, or a row does not match it.
    """
    text = open_text(file)
    limit = csv.field_size_limit(sys.maxsize)
    try:
        separator = _detect_separator(text, file)
        cells, lines = _read_cells(_iterate_rows(text, file, separator, _detect_quoting(text, file, separator)), file)
    finally:
        csv.field_size_limit(limit)
    table = infer_types(cells, lines, separator, strings)
    _require_header(table, file)
    _reject_totals(table, cells, lines, file)
    return Delimited(table, lines)


def _iterate_rows(text: IO[str], file: Path, separator: str, quoted: bool = True, strict: bool = True) -> Iterator[Row]:
    """Yield the rows that are not empty, from the start of the file."""
    text.seek(0)
    quoting: Any = csv.QUOTE_MINIMAL if quoted else csv.QUOTE_NONE
    reader, line = csv.reader(text, delimiter=separator, quoting=quoting, skipinitialspace=True, strict=strict), 1
    try:
        for cells in reader:
            if any(stripped := [cell.strip() for cell in cells]):
                yield Row(line, reader.line_num, stripped)
            line = reader.line_num + 1
    except csv.Error as error:
        fix = 'Enclose the whole cell in quotes, and write a quote inside it as ""'
        raise DataInvalid(str(file), f"line {line} has an unbalanced quote ({error}). {fix}") from None


def _detect_separator(text: IO[str], file: Path) -> str:
    """Return the separator that gives the largest fraction of rows the same number of cells, two or more."""
    if declared := re.fullmatch(r'"?sep=(.)"?[\r\n]*', text.readline()):  # Excel's convention
        return declared[1]
    if get_suffix(file) == ".tsv":
        return "\t"

    def measure_regularity(separator: str) -> float:
        rows = list(islice(_iterate_rows(text, file, separator, strict=False), SAMPLED_ROWS))
        width, count = _find_width(rows)
        return count / len(rows) if width > 1 else 0.0

    scores = {separator: measure_regularity(separator) for separator in SEPARATORS}
    return max(scores, key=scores.__getitem__) if any(scores.values()) else ","


def _detect_quoting(text: IO[str], file: Path, separator: str) -> bool:
    """Return False for a tab-separated file whose quotes are ordinary characters, as in many text corpora."""
    if separator != "\t":
        return True
    with suppress(DataInvalid):
        if all(row.line == row.last_line for row in _iterate_rows(text, file, separator)):
            return True
    widths = (len(row.cells) for row in _iterate_rows(text, file, separator, quoted=False))
    return len(set(widths)) > 1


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


def _read_cells(rows: Iterator[Row], file: Path) -> tuple[Any, list[int]]:
    """Return the rows below the header as a table of strings, and their line numbers."""
    sample = list(islice(rows, SAMPLED_ROWS))
    if not sample:
        raise DataInvalid(str(file), "the file is empty")
    header, *first = sample[_find_header(sample) :]
    names = header.cells[: max(number for number, name in enumerate(header.cells) if name) + 1]
    names = [name or f"Unnamed: {number}" for number, name in enumerate(names)]
    names = [INDEX_COLUMN if name == "Unnamed: 0" else name for name in names]
    if repeated := [name for name, count in Counter(names).items() if count > 1]:
        problem = f"the header in line {header.line} has the name {repeated[0]!r} twice. Give each column its own name"
        raise DataInvalid(str(file), problem)
    schema = pa.schema([(name, pa.string()) for name in names])
    batches, lines, rest = [], list[int](), chain(first, rows)
    while chunk := list(islice(rest, CHUNK_ROWS)):
        for row in chunk:
            if row.cells == header.cells and len(names) > 1 and not all(map(str.isdigit, filter(None, row.cells))):
                fix = "Remove it or, if it is data, rename a column"
                raise DataInvalid(str(file), f"line {row.line} repeats the header in line {header.line}. {fix}")
            if len(row.cells) < len(names) or any(row.cells[len(names) :]):
                problem = f"line {row.line} has {len(row.cells)} cells, but the header in line {header.line} has "
                fix = "Give every row one cell per column, and put quotes around cells that contain the separator"
                raise DataInvalid(str(file), f"{problem}{len(names)}. {fix}")
        lines += [row.line for row in chunk]
        columns = [[row.cells[number] or None for row in chunk] for number in range(len(names))]
        batches.append(pa.record_batch(columns, schema=schema))
    cells = pa.Table.from_batches(batches, schema)
    unnamed = (name for name in names if name == INDEX_COLUMN or name.startswith("Unnamed: "))
    return cells.drop_columns([name for name in unnamed if cells[name].null_count == len(cells)]), lines


def _require_header(table: Any, file: Path) -> None:
    """Reject a first row that is data. Names such as 0, 1, 2 are pandas' default, and pass."""
    names = [field.name for field in table.schema if is_numeric(field.type) and field.name != INDEX_COLUMN]
    numbered = len(names) > 1 and names == [str(number) for number in range(len(names))]
    if names and not numbered and all(re.fullmatch(r"[-+]?[0-9.,]+([eE][-+]?[0-9]+)?", name) for name in names):
        found = ", ".join(name[:20] for name in table.column_names[:5])
        raise DataInvalid(str(file), f"the first row ({found}) is data, not a header. Add a row of column names")


def _reject_totals(table: Any, cells: Any, lines: Sequence[int], file: Path) -> None:
    if len(table) < 3 or not any(TOTAL_LABEL.fullmatch(column[-1].as_py() or "") for column in cells.columns):
        return
    for column in table.columns:
        last = column[-1].as_py() if is_numeric(column.type) else None
        if last and isclose(last, pc.sum(column[:-1]).as_py() or 0, rel_tol=1e-3):
            raise DataInvalid(str(file), f"line {lines[-1]} holds the totals of the other rows. Remove it")
