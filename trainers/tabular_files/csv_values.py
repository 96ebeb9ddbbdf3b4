"""The types of a CSV file's columns, whose numbers may have decimal commas and thousands separators.

pyarrow's own inference is not used: it converts dates and hexadecimal codes, rounds long identifiers, and knows no
thousands separators.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from string import digits
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from ripieno.trainers.tabular_files.column_types import mark_unreadable

MISSING = ["na", "n/a", "#n/a", "<na>", "nan", "null", "none"]
"""Spellings of a missing number or boolean, in lowercase. In a column of strings they are ordinary values."""

BOOLEANS = ["true", "false"]
SPACES = "[ '\u00a0\u202f\u2019]"  # thousands separators that are never decimal marks
OTHER_MARK = {".": ",", ",": "."}
SIGN = "[-+\u2212]?"
NUMBERS = {
    mark: rf"{SIGN}(((\d+|[1-9]\d{{0,2}}(([{other}]|{SPACES})\d{{3}})+)([{mark}]\d*)?|[{mark}]\d+)"
    rf"(e{SIGN}\d+)?|inf|infinity)"
    for mark, other in OTHER_MARK.items()
}
FIRST_ROWS = 16  # rule out most types before a whole column is examined


def strip_cells(cells: Any) -> Any:
    """Remove the spaces around cells. A blank cell becomes null."""
    if all(np.frombuffer(data, np.int8).min(initial=127) > ord(" ") for data in _iterate_bytes(cells)):
        return cells
    pairs = ((chunk, pc.utf8_trim_whitespace(chunk)) for chunk in cells.chunks)
    cells = pa.chunked_array([old if new == old else new for old, new in pairs])  # holds no needless copy
    return _set_null(cells, pc.equal(cells, ""))


def infer_types(cells: Any, find_line: Callable[[int], int], separator: str, strings: Collection[str]) -> Any:
    """Convert each column of a table of strings to int64, float64 or bool if all its cells allow that.

    A column that mixes numbers with a minority of other values, or whose decimal mark is ambiguous, is marked as
    unreadable. The other columns of the file decide what a value such as 1.234 means.
    """
    columns = dict(zip(cells.column_names, cells.columns, strict=True))
    values = {name: _normalize(found) for name, found in columns.items() if not (name in strings or _is_text(found))}
    readings = {name: dict(_iterate_readings(column)) for name, column in values.items()}
    certain = {mark for found in readings.values() if len(found) == 1 for mark in found}
    problems = {}
    for name, column in values.items():
        possible, typed = [*readings[name]], None
        if len(possible) == 2:
            first = pc.index(pc.match_substring_regex(column, "[.,]"), True).as_py() if _find(column, ".,") else -1
            comma_locale = separator == ";" or (separator != "," and "," in certain)
            if first < 0 or ("." in column[first].as_py() and not comma_locale):
                possible = ["."]
            elif len(certain) == 1:
                possible = [*certain]
            else:
                problems[name] = (
                    f"line {find_line(first)} has {column[first].as_py()!r}, in which the comma or period could be a "
                    "decimal separator or a thousands separator. Export the numbers without thousands separators"
                )
        if len(possible) == 1:
            typed = readings[name][possible[0]] or _parse_numbers(column, possible[0])
        elif not possible and (typed := _parse_other(columns[name], column)) is None:
            fit = max((_match(column, number) for number in NUMBERS.values()), key=lambda fit: pc.sum(fit).as_py() or 0)
            if (pc.mean(fit).as_py() or 0) > 0.5:
                first = pc.index(fit, False).as_py()
                cell = columns[name][first].as_py()[:40]
                problems[name] = f"line {find_line(first)} has {cell!r} in a column of numbers. Fix that cell"
        if typed is not None:
            columns[name] = typed
    fields = [pa.field(name, column.type) for name, column in columns.items()]
    fields = [mark_unreadable(field, problems[field.name]) if field.name in problems else field for field in fields]
    return pa.table([*columns.values()], pa.schema(fields))


def _is_text(cells: Any) -> bool:
    """Return True if it is quickly seen that half of the cells are neither numbers, booleans nor missing."""
    pattern = "|".join([*NUMBERS.values(), *MISSING, *BOOLEANS])
    if _starts_like(cells, pattern):
        return False
    if cells.nbytes < 16 * len(cells) and not _find(cells, [*digits, "nf", "NF"]):  # quicker for short cells
        return True
    needed, step = (len(cells) - cells.null_count) / 2, len(cells) // 8 + FIRST_ROWS
    for start in range(0, len(cells), step):
        if not (found := pc.sum(pc.invert(_match(cells[start : start + step], pattern))).as_py()):
            break
        if (needed := needed - found) <= 0:
            return True
    return False


def _normalize(cells: Any) -> Any:
    highest = max((np.frombuffer(data, np.uint8).max(initial=0) for data in _iterate_bytes(cells)), default=0)
    if highest < ord("A"):
        return cells
    lower = pc.ascii_lower(cells)
    lower = pc.replace_substring(lower, "\u2212", "-") if highest > 127 else lower
    return _set_null(lower, pc.is_in(lower, pa.array(MISSING)))


def _iterate_readings(column: Any) -> Iterator[tuple[str, Any]]:
    """Yield each decimal mark with which all cells are numbers, and these numbers if `_cast` has found them."""
    if column.null_count == len(column):
        return
    marks = [mark for mark, number in NUMBERS.items() if _starts_like(column, number)]
    shared = len(marks) == 2 and not _find(column, ".,") and _cast(column, ".")
    for mark in marks:
        if (plain := shared or _cast(column, mark)) or _are_numbers(column, mark):
            yield mark, plain


def _are_numbers(column: Any, mark: str) -> bool:
    step = len(column) // 16 + FIRST_ROWS
    parts = (column[start : start + step] for start in range(0, len(column), step))
    return all(pc.all(_match(part, NUMBERS[mark]), min_count=0).as_py() for part in parts)


def _cast(column: Any, mark: str) -> Any:
    """Return int64 or float64 if pyarrow can parse all cells, or else None."""
    found = _find(column.drop_null(), "xa.,ei")
    if found & {"x", "a", OTHER_MARK[mark]}:  # pyarrow accepts 0x1f and -nan
        return None
    kind = pa.float64() if found else pa.int64()
    with suppress(pa.ArrowInvalid):
        return (pa.chunked_array(map(_replace_commas, column.chunks)) if mark == "," else column).cast(kind)
    return None


def _parse_numbers(column: Any, mark: str) -> Any:
    """Parse cells that are known to be numbers. Returns None for integers beyond int64, which are identifiers."""
    return _cast(pc.replace_substring_regex(column, rf"^\+|[{OTHER_MARK[mark]}]|{SPACES}", ""), mark)


def _parse_other(cells: Any, normalized: Any) -> Any:
    """Parse a column of booleans, or one without values. Returns None for strings."""
    if normalized.null_count == len(cells):
        return pa.nulls(len(cells)) if cells.null_count == len(cells) else None
    return (
        pc.equal(normalized, "true") if pc.all(pc.is_in(normalized.drop_null(), pa.array(BOOLEANS))).as_py() else None
    )


def _starts_like(cells: Any, pattern: str) -> bool:
    """Return whether the first values match. Unlike pyarrow, `re` compiles a pattern only once."""
    first = filter(None, cells[:FIRST_ROWS].to_pylist())
    return all(map(re.compile(pattern, re.ASCII | re.IGNORECASE).fullmatch, first))


def _match(cells: Any, pattern: str) -> Any:
    return pc.match_substring_regex(cells, f"(?i)^({pattern})$")


def _set_null(cells: Any, mask: Any) -> Any:
    return pc.if_else(mask, None, cells) if pc.any(mask).as_py() else cells


def _find(cells: Any, parts: Collection[str]) -> set[str]:
    """Return those of `parts` that occur in the joined cells. A null may still have its bytes."""
    return {part for data in map(bytes, _iterate_bytes(cells)) for part in parts if part.encode() in data}


def _iterate_bytes(cells: Any) -> Iterator[memoryview]:
    """Yield the joined cells of each chunk, which are searched much faster than one cell after another."""
    for chunk in filter(len, cells.chunks):
        _, offsets, data = chunk.buffers()
        start, end = np.frombuffer(offsets, np.int32)[[chunk.offset, chunk.offset + len(chunk)]]
        yield memoryview(data or b"")[start:end]


def _replace_commas(chunk: Any) -> Any:
    valid, offsets, data = chunk.buffers()
    periods = pa.py_buffer(bytes(data or b"").replace(b",", b"."))
    return pa.Array.from_buffers(chunk.type, len(chunk), [valid, offsets, periods], offset=chunk.offset)
