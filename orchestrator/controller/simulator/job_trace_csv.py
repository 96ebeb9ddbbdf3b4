"""Reading of job traces from CSV files, for `ripieno controller simulate`."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from math import isfinite
from pathlib import Path
from typing import Any, TypeVar
from unicodedata import normalize

from ripieno.orchestrator.controller.simulator.trace_simulation import Arrival
from ripieno.orchestrator.errors import BadInput
from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.tabular_files.column_types import get_problem
from ripieno.trainers.tabular_files.csv_reader import read_delimited
from ripieno.trainers.tabular_files.path_resolution import ENCODING

T = TypeVar("T")

COLUMNS = {
    "submitted": ("submitted", "submitted_s", "submitted_ms", "submitted_days", "arrived", "timestamp", "time"),
    "duration": ("duration", "duration_s", "duration_ms", "seconds"),
    "gpus": ("gpus", "num_gpus", "num_replicas"),
    "user": ("user", "vc", "cluster"),
}
"""Accepted column names. The user column is optional."""

UNITS_S = {"s": 1.0, "seconds": 1.0, "ms": 1e-3, "days": 86_400.0}  # by the last word of a column's name
EPOCH_UNITS_S = {1e17: 1e-9, 1e14: 1e-6, 1e11: 1e-3}  # by the size of a time since 1970; 1e11 s is the year 5138
SERIAL_DAYS = (40_000, 50_000)  # 2009 to 2036, as spreadsheets count days

DAY_FIRST = ("%d/%m/%Y", "%d/%m/%y", "%d-%m-%Y")
MONTH_FIRST = ("%m/%d/%Y", "%m/%d/%y", "%m-%d-%Y")
OTHER_DATES = ("%d.%m.%Y", "%d.%m.%y", "%Y/%m/%d", "%Y-%m-%d", "%d %b %Y", "%d-%b-%Y", "%b %d, %Y")
TIMES = (" %H:%M:%S", " %H:%M", "", " %H:%M:%S.%f", " %I:%M:%S %p", " %I:%M %p")


class TraceInvalid(BadInput):
    """An invalid job trace. `line` is 0 if `problem` names the line itself, or concerns the whole file."""

    def __init__(self, file: str, line: int, problem: str) -> None:
        super().__init__(file, line, problem)
        self.file, self.line, self.problem = file, line, problem

    def __str__(self) -> str:
        return f"{self.file}, line {self.line}: {self.problem}." if self.line else f"{self.file}: {self.problem}."


@dataclass(frozen=True, slots=True)
class _Column:
    file: Path
    name: str
    values: Sequence[Any]
    find_line: Callable[[int], int]

    @property
    def unit_s(self) -> float | None:
        """The unit that the column's name states, if any."""
        return UNITS_S.get(self.name.rpartition("_")[2])

    def reject(self, row: int, problem: str) -> TraceInvalid:
        value = "empty" if self.values[row] is None else repr(self.values[row])
        return TraceInvalid(str(self.file), self.find_line(row), f"{self.name} is {value}, {problem}")

    def parse(self, convert: Callable[[Any], T | None], expected: str) -> list[T]:
        """Convert every value. `convert` returns None for one that is not as `expected`."""
        parsed = []
        for row, value in enumerate(self.values):
            if (result := convert(value)) is None:
                raise self.reject(row, f"but must be {expected}")
            parsed.append(result)
        return parsed


def read_trace(file: Path, encoding: str = ENCODING) -> Sequence[Arrival]:
    """Read the jobs that use GPUs, in arrival order, with times relative to the first. Raises TraceInvalid."""
    columns = _read_columns(file, encoding)
    times_s, durations = _parse_times(columns["submitted"], columns["duration"]), columns["duration"]
    lengths = durations.parse(_parse_amount, "a number >= 0")
    gpus = columns["gpus"].parse(_parse_count, "an integer >= 0")
    users = columns["user"].values if "user" in columns else [None] * len(gpus)
    jobs = [
        Arrival(str(row), _parse_user(users[row]), times_s[row], gpus[row], lengths[row] * (durations.unit_s or 1.0))
        for row in sorted(range(len(gpus)), key=times_s.__getitem__)
        if gpus[row]  # many traces contain CPU-only jobs, which delay nothing
    ]
    if not jobs:
        raise TraceInvalid(
            str(file), 0, "the file contains no jobs that use GPUs. Use a trace with at least one GPU job"
        )
    return [job._replace(arrived_s=job.arrived_s - jobs[0].arrived_s) for job in jobs]


def _read_columns(file: Path, encoding: str) -> dict[str, _Column]:
    try:
        table, find_line = read_delimited(file, (), encoding)
    except DataInvalid as error:
        raise TraceInvalid(str(file), 0, error.problem) from error
    fields = {field.name.lower(): field for field in table.schema}
    columns = {}
    for key, names in COLUMNS.items():
        if (name := next((name for name in names if name in fields), None)) is not None:
            if key != "user" and (problem := get_problem(fields[name])):
                raise TraceInvalid(str(file), 0, f"column {name}: {problem}")
            columns[key] = _Column(file, name, table[fields[name].name].to_pylist(), find_line)
        elif key != "user":
            problem = (
                f"the header ({', '.join(fields)}) has no column {key}. Name that column one of: {', '.join(names)}"
            )
            raise TraceInvalid(str(file), 0, problem)
    return columns


def _parse_amount(value: Any) -> float | None:
    with suppress(TypeError, ValueError):
        return number if isfinite(number := float(value)) and number >= 0 else None
    return None


def _parse_count(value: Any) -> int | None:
    number = _parse_amount(value)
    return int(number) if number is not None and number.is_integer() else None


def _parse_user(value: Any) -> str:
    return "" if value is None else normalize("NFC", str(value))


def _parse_times(times: _Column, durations: _Column) -> list[float]:
    """Return submission times in seconds, from numbers or dates."""
    if any(isinstance(value, str) for value in times.values):
        return _parse_dates(times)
    numbers = times.parse(lambda value: None if value is None or not isfinite(value) else float(value), "a time")
    if not numbers:
        return []
    unit_s = times.unit_s or next((unit_s for size, unit_s in EPOCH_UNITS_S.items() if max(numbers) >= size), 1.0)
    if times.unit_s is None and SERIAL_DAYS[0] <= min(numbers) <= max(numbers) < SERIAL_DAYS[1]:
        fix = "Rename the column to submitted_days if it holds days, or to submitted_s if it holds seconds"
        raise times.reject(0, f"which may be a spreadsheet date or seconds. {fix}")
    if unit_s < 1 and durations.unit_s is None:
        fix = "Rename the column to duration_s if it holds seconds, or to duration_ms if it holds milliseconds"
        raise durations.reject(0, f"which could be seconds or a smaller unit, as in {times.name}. {fix}")
    return [(number - numbers[0]) * unit_s for number in numbers]


def _parse_dates(times: _Column) -> list[float]:
    """Parse dates in one order of day and month. Dates without a time zone are taken as UTC."""
    expected = "seconds or a date such as 2026-03-01 10:00:00, in the same format in all rows"
    readings, errors = [], []
    for dates in (DAY_FIRST, MONTH_FIRST):
        try:
            readings.append(times.parse(_make_date_parser([*dates, *OTHER_DATES]), expected))
        except TraceInvalid as error:
            errors.append(error)
    if not readings:
        raise max(errors, key=lambda error: error.line)
    for row, (first, other) in enumerate(zip(readings[0], readings[-1], strict=True)):
        if first != other:
            raise times.reject(row, "in which either the day or the month may come first. Write dates as 2026-03-01")
        if (first.tzinfo is None) != (readings[0][0].tzinfo is None):
            raise times.reject(row, "but the column mixes dates with and without a time zone. Use one format")
    return [moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() for moment in readings[0]]


def _make_date_parser(dates: Sequence[str]) -> Callable[[Any], datetime | None]:
    formats = [date + time for date in dates for time in TIMES]

    def parse(value: Any) -> datetime | None:
        text = re.sub(r"\s+", " ", value or "")
        with suppress(ValueError):
            return datetime.fromisoformat(text.replace(" UTC", "Z"))
        for number, candidate in enumerate(formats):
            with suppress(ValueError):
                moment = datetime.strptime(text, candidate)
                formats.insert(0, formats.pop(number))  # the next row most likely has the same format
                return moment
        return None

    return parse
