"""Worker activity in time cells of equal length, which grow with the run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

from ripieno.orchestrator.summary.result_classifier import Verdict

CELLS = 240
"""Maximum number of cells. After a few seconds, more than half of them are in use."""

FIRST_CELL_S = 2.0**-6


@dataclass(slots=True)
class Timeline:
    """Activity of each worker over time.

    Attributes:
        spent_s: Seconds in each cell, by worker and verdict.
        answers: Number of results, by worker and verdict.

    Cost: about 2 µs per result and 6 kB per worker.
    """

    cell_s: float = FIRST_CELL_S
    spent_s: dict[str, dict[Verdict, list[float]]] = field(default_factory=dict)
    answers: dict[str, Counter[Verdict]] = field(default_factory=dict)

    def add(self, worker: str, start_s: float, end_s: float, verdict: Verdict, *, is_counted: bool = True) -> None:
        """Add a work item, after `reach(end_s)`. Only quorum work (`is_counted`) counts toward lateness."""
        self.answers.setdefault(worker, Counter())[verdict] += is_counted
        spent_s = self.spent_s.setdefault(worker, {}).setdefault(verdict, [0.0] * CELLS)
        for cell, part_s in split_into_cells(max(start_s, 0.0), end_s, self.cell_s):
            spent_s[cell] += part_s

    def late(self, worker: str) -> float:
        """Return the fraction of the worker's results that were late."""
        answers = self.answers.get(worker, Counter())
        return answers[Verdict.LATE] / (answers.total() or 1)

    def extend_to(self, now_s: float) -> None:
        """Double the cell length until the cells cover `now_s`."""
        while now_s > CELLS * self.cell_s:
            self.cell_s *= 2
            for cells in (cells for by_verdict in self.spent_s.values() for cells in by_verdict.values()):
                joined = [first + other for first, other in zip(cells[::2], cells[1::2], strict=True)]
                cells[:] = joined + [0.0] * (CELLS // 2)


def split_into_cells(start_s: float, end_s: float, cell_s: float) -> Iterator[tuple[int, float]]:
    """Yield (cell, seconds) for each cell that the interval overlaps."""
    for cell in range(int(start_s / cell_s), min(int(end_s / cell_s), CELLS - 1) + 1):
        part_s = min(end_s, (cell + 1) * cell_s) - max(start_s, cell * cell_s)
        if part_s > 0:
            yield cell, part_s
