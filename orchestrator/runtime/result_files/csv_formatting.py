"""CSV text whose text cells stay text in a spreadsheet."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable
from dataclasses import dataclass
from io import StringIO

from ripieno.orchestrator.text_formatting import format_count

FORMULA = re.compile(r"\s*[=+\-@]\s*\S")
SIGNED_NUMBER = re.compile(r"[-+]([.,]?\d[\d.,' \u00a0\u202f\u2019]*(e[-+]?\d+)?%?|inf|infinity|nan)", re.IGNORECASE)
"""Matches the numbers that were copied from a file as text, with any decimal mark and thousands separator."""


@dataclass(slots=True)
class CsvFormatter:
    """Formats rows, with an apostrophe before each text that a spreadsheet would evaluate.

    Attributes:
        escaped: The number of such cells so far.
    """

    escapes_formulas: bool = True
    escaped: int = 0

    def format_rows(self, rows: Iterable[Iterable[object]]) -> str:
        text = StringIO()
        csv.writer(text).writerows((map(self._escape, row) for row in rows) if self.escapes_formulas else rows)
        return text.getvalue()

    def _escape(self, cell: object) -> object:
        if isinstance(cell, str) and FORMULA.match(cell) and not SIGNED_NUMBER.fullmatch(cell.strip()):
            self.escaped += 1
            return f"'{cell}"
        return cell


def describe_escaped_cells(count: int, remedy: str) -> list[tuple[str, str]]:
    """Return the summary's row about escaped cells, if there are any."""
    text = f"{format_count(count, 'CSV cells')} got a leading ' to stay text in a spreadsheet. For raw cells, {remedy}"
    return [("escaped", text)] if count else []
