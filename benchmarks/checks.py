"""The judging of measurements against the entries of `limits.py`."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from math import isnan, nan
from operator import sub
from pathlib import Path
from statistics import fmean
from typing import Any, Literal, NamedTuple, TypeAlias

RESULTS = Path(__file__).parent / "results"

Row: TypeAlias = Mapping[str, Any]
Kind: TypeAlias = Literal["claim", "regression bound", "goal"]


@dataclass(frozen=True)
class Figure:
    """A value for each case in a report's rows. Figures of the same cases can be divided and subtracted."""

    read: Callable[[Sequence[Row]], list[float]]

    def __truediv__(self, other: Figure) -> Figure:
        return self._combine(other, lambda left, right: left / right if right > 0 else nan)

    def __sub__(self, other: Figure) -> Figure:
        return self._combine(other, sub)

    def average(self, cases: int) -> Figure:
        """Return the mean over the cases, which has no value unless there are this many."""
        return Figure(lambda rows: [fmean(values)] if len(values := self.read(rows)) == cases else [])

    def _combine(self, other: Figure, operation: Callable[[float, float], float]) -> Figure:
        def read(rows: Sequence[Row]) -> list[float]:
            left = self.read(rows)
            right = other.read(rows)
            return [operation(*pair) for pair in zip(left, right, strict=True)] if left and right else []

        return Figure(read)


def select(column: str, fields: Row | None = None, **more: object) -> Figure:
    """Return a column of the rows that have these fields. A tuple allows any of its values.

    A cell that is not a number, as after a failed run, is NaN.
    """
    wanted = {**(fields or {}), **more}
    allowed = {name: value if isinstance(value, tuple) else (value,) for name, value in wanted.items()}

    def read(rows: Sequence[Row]) -> list[float]:
        matching = [row for row in rows if all(row.get(name) in values for name, values in allowed.items())]
        cells = [row[column] for row in matching if column in row]
        return [cell if isinstance(cell, int | float) else nan for cell in cells]

    return Figure(read)


def select_best(column: str) -> Figure:
    """Return the highest number in a column, as a single case."""

    def read(rows: Sequence[Row]) -> list[float]:
        numbers = [value for value in select(column).read(rows) if not isnan(value)]
        return [max(numbers)] if numbers else []

    return Figure(read)


class Check(NamedTuple):
    """A limit that the worst case of a figure must keep.

    Attributes:
        control: For a claim, a description and the same figure with the feature off, which must miss the limit.
        is_pooled: The figure reads the rows of all reports together, instead of each report's.
    """

    benchmark: str
    text: str
    figure: Figure
    relation: Literal["≥", "≤"]
    limit: float
    control: tuple[str, Figure] | None = None
    is_pooled: bool = False

    def allows(self, value: float) -> bool:
        return value >= self.limit if self.relation == "≥" else value <= self.limit

    def find_worst(self, figure: Figure, reports: Iterable[Row]) -> float | None:
        """Return the worst value in the reports; NaN if a run failed, and None if they have none."""
        tables = [report["rows"] for report in reports if report["benchmark"] == self.benchmark]
        if self.is_pooled:
            tables = [[row for rows in tables for row in rows]]
        values = [value for rows in tables for value in figure.read(rows)]
        if any(map(isnan, values)):
            return nan
        return (min if self.relation == "≥" else max)(values, default=None)


class Verdict(NamedTuple):
    """A check with its measured value, and that of its control. Either is None if it was not measured."""

    kind: Kind
    check: Check
    value: float | None
    control: float | None

    @property
    def result(self) -> str:
        if self.value is None:
            return "not measured"
        if not self.check.allows(self.value):
            return "missed"
        if self.control is not None and (isnan(self.control) or self.check.allows(self.control)):
            return "invalid control"
        return "met"

    @property
    def fails(self) -> bool:
        return self.kind != "goal" and self.result in ("missed", "invalid control")

    def __str__(self) -> str:
        value = "" if self.value is None else f": {self.value:.4g}"
        control = "" if self.control is None else f"; control {self.control:.4g}"
        limit = f"{self.check.relation} {self.check.limit:g}"
        return f"{self.kind} {self.result}: {self.check.text}{value} ({limit}{control})"


def judge(limits: Mapping[Kind, Sequence[Check]], reports: Sequence[Row]) -> list[Verdict]:
    """Return a verdict for each check of the reports' benchmarks."""
    measured = {report["benchmark"] for report in reports}
    verdicts = []
    for kind, checks in limits.items():
        for check in (check for check in checks if check.benchmark in measured):
            control = check.find_worst(check.control[1], reports) if check.control else None
            verdicts.append(Verdict(kind, check, check.find_worst(check.figure, reports), control))
    return verdicts


def load_stored_reports() -> list[Row]:
    files = [json.loads(file.read_bytes()) for file in sorted(RESULTS.glob("*.json"))]
    return [report for report in files if "rows" in report]
