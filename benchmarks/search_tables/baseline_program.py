"""Runs searches in the baselines' environment: baseline_program.py FOLDER SEEDS EVERY FILE WORLD:METHOD…

For each search that FILE lacks, it appends a JSON line with the result at each budget and the task's best known
accuracy. No two tasks share a seed.
"""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from heapq import heappop, heappush
from itertools import islice
from math import ceil
from pathlib import Path
from typing import Any, TypeAlias

from benchmarks.search_tables.compared_searchers import CURVES, IN_FLIGHT, WHOLE, Method, Methods
from benchmarks.search_tables.lcbench_surrogate import Surrogate
from benchmarks.search_tables.search_problem import SearchProblem, TrainingSegment
from benchmarks.search_tables.suite_interface import Suite
from benchmarks.search_tables.tabular_suites import Tables

SLOTS = 4
Curves: TypeAlias = dict[str, tuple[list[float], Iterator[float]]]
"""Per configuration, the accuracies looked up so far and an iterator for the rest. Shared between methods."""

FLIGHTS = {f"{slots} in flight": slots for slots in (4, 64, 256)}
FLIGHT_BUDGETS = (128, 512)
"""The worlds that search the tables with this many trials at once, and the finished trials at which they are scored.

They have no seed noise, which would make up most of every method's regret after so many trials.
"""

MAX_GP_TRIALS = 128  # its searches of 512 trials would take over an hour

METHODS: Mapping[str, Methods] = {"curves": CURVES, "tables": WHOLE, **dict.fromkeys(FLIGHTS, IN_FLIGHT)}


def run_search(
    name: str, methods: Methods, suite: Suite, task: str, seed: int, curves: Curves, slots: int = SLOTS
) -> Iterator[tuple[int, float]]:
    """Yield each budget with the true accuracy of the trial that the search would return then."""
    entry, ranges = methods[name], suite.ranges(task)
    scored = [budget for budget in suite.budgets if name != "gp" or budget <= MAX_GP_TRIALS]
    for budgets in [[one] for one in scored] if entry.sized else [scored]:
        method = entry.make(SearchProblem(ranges, suite.epochs, seed, budgets[-1]))
        yield from zip(budgets, _simulate_search(method, suite, task, seed, curves, budgets, slots), strict=True)


def _simulate_search(
    method: Method, suite: Suite, task: str, seed: int, curves: Curves, budgets: Sequence[int], slots: int
) -> Iterator[float]:
    """Run a search on a clock that counts epochs, scoring the trial that looks best at each budget."""
    due: list[tuple[float, int, TrainingSegment]] = []
    now, spent, started, left = 0.0, 0.0, 0, list(budgets)
    best: tuple[float, Mapping[str, Any]] = (float("-inf"), {})
    while left:
        room = min(slots, left[-1] - spent) if suite.epochs == 1 else slots  # later trials would end after the budget
        while len(due) < room and (segment := method.next()) is not None:
            heappush(due, (now + segment.end - segment.start, started, segment))
            started += 1
        if not due:
            break
        now, _, segment = heappop(due)
        key = json.dumps(segment.config, sort_keys=True, default=float)
        if key not in curves:
            curves[key] = [], suite.curve(task, segment.config, seed)
        (curve, rest), epochs = curves[key], ceil(segment.end - 1e-9)
        curve.extend(islice(rest, max(0, epochs - len(curve))))
        accuracy = curve[epochs - 1]
        spent += segment.end - segment.start
        best = max(best, (accuracy, segment.config), key=lambda one: one[0])
        method.report(segment, accuracy)
        while left and spent >= left[0] * suite.epochs:
            del left[0]
            yield suite.true_accuracy(task, best[1])
    yield from [suite.true_accuracy(task, best[1])] * len(left)


def main(folder: str, seeds: str, every: str, file: str, *selected: str) -> None:
    logging.getLogger("syne_tune").setLevel(logging.ERROR)  # it warns about its own defaults
    make: Mapping[str, Callable[[], Suite]] = {
        "curves": lambda: Surrogate(Path(folder)),
        "tables": Tables,
        **dict.fromkeys(FLIGHTS, partial(Tables, FLIGHT_BUDGETS, is_noisy=False)),
    }
    suites = {
        kind: factory() for kind, factory in make.items() if any(name.startswith(f"{kind}: ") for name in selected)
    }
    with Path(file).open("a+") as found:
        found.seek(0)
        finished = {(row["world"], row["method"], row["seed"]) for row in map(json.loads, found)}
        for number in range(int(seeds)):
            for kind, task, seed in _tasks(suites, number, int(every)):
                curves: Curves = {}
                for name in [name for name in METHODS[kind] if f"{kind}: {name}" in selected]:
                    if (kind, name, seed) not in finished:
                        slots = FLIGHTS.get(kind, SLOTS)
                        scores = dict(run_search(name, METHODS[kind], suites[kind], task, seed, curves, slots))
                        row = {"world": kind, "method": name, "task": task, "seed": seed, "accuracies": scores}
                        print(json.dumps({**row, "best": suites[kind].best(task)}), file=found, flush=True)


def _tasks(suites: Mapping[str, Suite], number: int, every: int) -> Iterator[tuple[str, str, int]]:
    """Order the searches by seed first, so that an interrupted run covers all tasks."""
    for kind, suite in suites.items():
        for index, task in list(enumerate(suite.tasks))[::every]:
            yield kind, task, number * len(suite.tasks) + index


if __name__ == "__main__":
    main(*sys.argv[1:])
