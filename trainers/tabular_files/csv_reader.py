"""Reading of CSV and TSV files as spreadsheets and scripts write them, with decimal commas and thousands separators."""

from __future__ import annotations

import csv
import re
import sys
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from itertools import chain, islice, tee
from math import isclose
from pathlib import Path
from typing import IO, Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.tabular_files.column_types import INDEX_COLUMN, mark_unreadable
from ripieno.trainers.tabular_files.path_resolution import ENCODING, get_suffix
from ripieno.trainers.tabular_files.text_decoding import open_text

SEPARATORS = "\t;|,"  # ties go to the first, because commas also occur in numbers
SAMPLED_ROWS = 200  # to detect the separator and the header
CHUNK_ROWS = 4_096  # held as Python objects at a time
TOTAL_LABEL = re.compile(r"((grand )?totals?|sum|summe|gesamt):?", re.IGNORECASE)

MISSING = ["na", "n/a", "#n/a", "<na>", "nan", "null", "none"]
"""Spellings of a missing number or boolean, in lowercase. In a column of strings they are ordinary values."""

BOOLEANS = ["true", "false"]
SPACES = "[ '\u00a0\u202f\u2019]"  # thousands separators that are never decimal marks
OTHER_MARK = {".": ",", ",": "."}


class Verbatim(tuple[str, ...]):
    """Columns to read as strings that also keep the spaces within their quotes and at their ends.

    Unquoted cells keep those too, unless the header has a space after each separator.
    """


class Row(NamedTuple):
    """The cells of a row, stripped of surrounding spaces, and the lines of the file that it spans, with their text."""

    line: int
    last_line: int
    cells: list[str]
    written: list[str]
    text: str


class Delimited(NamedTuple):
    """A parsed file, and the line on which each of its rows starts."""

    table: Any
    lines: Sequence[int]


def read_delimited(file: Path, strings: Collection[str] = (), encoding: str = ENCODING) -> Delimited:
    """Read a CSV or TSV file with a header row, skipping empty rows and titles above the header.

    Args:
        strings: Columns to keep as strings. The types of the others are inferred; see `infer_types`.
    Raises:
        DataInvalid: The file has no header, or a row does not match it.
    """
    text = open_text(file, encoding)
    limit = csv.field_size_limit(sys.maxsize)
    try:
        separator = _detect_separator(text, file)
        quoted = _detect_quoting(text, file, separator)
        rows = _iterate_rows(text, file, separator, quoted)
        if isinstance(strings, Verbatim):
            rows = _restore_leading_spaces(rows, separator, quoted)
        cells, lines = _read_cells(rows, file, strings if isinstance(strings, Verbatim) else ())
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
    parsed, raw = tee(text)
    reader = csv.reader(parsed, delimiter=separator, quoting=quoting, skipinitialspace=True, strict=strict)
    line = 1
    try:
        for cells in reader:
            spanned = "".join(islice(raw, reader.line_num - line + 1))
            if any(stripped := [cell.strip() for cell in cells]):
                yield Row(line, reader.line_num, stripped, cells, spanned)
            line = reader.line_num + 1
    except csv.Error as error:
        fix = 'Enclose the whole cell in quotes, and write a quote inside it as ""'
        raise DataInvalid(str(file), f"line {line} has an unbalanced quote ({error}). {fix}") from None


def _restore_leading_spaces(rows: Iterator[Row], separator: str, quoted: bool) -> Iterator[Row]:
    """Add the spaces before unquoted cells to `written`, unless the header shows that they belong to the separator."""
    sample = list(islice(rows, SAMPLED_ROWS))
    header = sample[_find_header(sample)].text if sample else ""
    is_padded = 0 < header.count(separator) == header.count(f"{separator} ")
    for row in chain(sample, rows):
        yield row if is_padded else row._replace(written=list(_iterate_spaced_cells(row, quoted)))


def _iterate_spaced_cells(row: Row, quoted: bool) -> Iterator[str]:
    start = 0
    for cell in row.written:
        content = start
        while row.text.startswith(" ", content):
            content += 1
        has_quotes = quoted and row.text.startswith('"', content)
        end = content + len(cell) + (cell.count('"') + 2 if has_quotes else 0)
        yield cell if has_quotes else row.text[start:end]
        start = end + 1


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


def _read_cells(rows: Iterator[Row], file: Path, verbatim: Collection[str]) -> tuple[Any, list[int]]:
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
                fix = "Remove the repeated line or, if that line is data, rename a column in the header"
                raise DataInvalid(str(file), f"line {row.line} repeats the header in line {header.line}. {fix}")
            if len(row.cells) < len(names) or any(row.cells[len(names) :]):
                problem = f"line {row.line} has {len(row.cells)} cells, but the header in line {header.line} has "
                fix = "Give every row one cell per column, and put quotes around cells that contain the separator"
                raise DataInvalid(str(file), f"{problem}{len(names)}. {fix}")
        lines += [row.line for row in chunk]
        columns = [
            [(row.written if name in verbatim else row.cells)[number] or None for row in chunk]
            for number, name in enumerate(names)
        ]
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


def infer_types(cells: Any, lines: Sequence[int], separator: str, strings: Collection[str]) -> Any:
    """Convert each column of a table of strings to int64, float64 or bool if all its cells allow that.

    A column that mixes numbers with a minority of other values, or whose decimal mark is ambiguous, is marked as
    unreadable. The other columns of the file decide what a value such as 1.234 means.
    """
    values = {name: _normalize(cells[name]) for name in cells.column_names if name not in strings}
    fits = {name: {mark: _match_numbers(column, mark) for mark in ".,"} for name, column in values.items()}
    marks = {name: [mark for mark, fit in found.items() if pc.all(fit).as_py()] for name, found in fits.items()}
    certain = {found[0] for found in marks.values() if len(found) == 1}
    table = cells
    for name, column in values.items():
        number, possible, typed, problem = cells.column_names.index(name), marks[name], None, ""
        if len(possible) == 2:
            first = pc.index(pc.match_substring_regex(column, "[.,]"), True).as_py()
            comma_locale = separator == ";" or (separator != "," and "," in certain)
            if first < 0 or ("." in column[first].as_py() and not comma_locale):
                possible = ["."]
            elif len(certain) == 1:
                possible = [*certain]
            else:
                problem = (
                    f"line {lines[first]} has {column[first].as_py()!r}, in which the comma or period could be a "
                    "decimal separator or a "
                )
                problem += "thousands separator. Export the numbers without thousands separators"
        if len(possible) == 1:
            typed = _parse_numbers(column, possible[0])
        elif not possible:
            fit = max(fits[name].values(), key=lambda fit: pc.sum(fit).as_py() or 0)
            typed = _parse_other(cells[name], column)
            if (pc.mean(fit).as_py() or 0) > 0.5:
                first = pc.index(fit, False).as_py()
                problem = (
                    f"line {lines[first]} has {cells[name][first].as_py()[:40]!r} in a column of numbers. Fix that cell"
                )
        if problem:
            table = table.set_column(number, mark_unreadable(cells.field(name), problem), cells[name])
        elif typed is not None:
            table = table.set_column(number, name, typed)
    return table


def is_numeric(kind: Any) -> bool:
    return bool(pa.types.is_integer(kind) or pa.types.is_floating(kind))


def _normalize(cells: Any) -> Any:
    lower = pc.replace_substring(pc.ascii_lower(cells), "\u2212", "-")
    return pc.if_else(pc.is_in(lower, pa.array(MISSING)), None, lower)


def _match_numbers(column: Any, mark: str) -> Any:
    """Return which cells are numbers with this decimal mark; null for missing cells."""
    digits = rf"(\d+|[1-9]\d{{0,2}}(([{OTHER_MARK[mark]}]|{SPACES})\d{{3}})+)"
    return pc.match_substring_regex(column, rf"^[-+]?(({digits}([{mark}]\d*)?|[{mark}]\d+)(e[-+]?\d+)?|inf|infinity)$")


def _parse_numbers(column: Any, mark: str) -> Any:
    """Parse int64 or float64. Returns None for integers beyond int64, which are identifiers."""
    plain = pc.replace_substring_regex(column, rf"^\+|[{OTHER_MARK[mark]}]|{SPACES}", "")
    if not pc.all(pc.match_substring_regex(plain, r"^-?\d+$")).as_py():
        return pc.replace_substring(plain, mark, ".").cast(pa.float64())
    try:
        return plain.cast(pa.int64())
    except pa.ArrowInvalid:
        return None


def _parse_other(cells: Any, normalized: Any) -> Any:
    """Parse a column of booleans, or one without values. Returns None for strings."""
    if normalized.null_count == len(cells):
        return pa.nulls(len(cells)) if cells.null_count == len(cells) else None
    return (
        pc.equal(normalized, "true") if pc.all(pc.is_in(normalized.drop_null(), pa.array(BOOLEANS))).as_py() else None
    )
