"""Runs searches in the baselines' environment: baseline_program.py FOLDER SEEDS EVERY FILE WORLD:METHOD…

For each search that FILE lacks, it appends a JSON line with the result at each budget and the task's best known
accuracy. No two tasks share a seed.
"""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from heapq import heappop, heappush
from itertools import islice
from math import ceil
from pathlib import Path
from typing import Any, TypeAlias

from benchmarks.search_tables.lcbench_surrogate import Surrogate
from benchmarks.search_tables.methods import CURVES, WHOLE, Method, Methods
from benchmarks.search_tables.search_problem import Piece, Question
from benchmarks.search_tables.suite_interface import World
from benchmarks.search_tables.tabular_suites import Tables

SLOTS = 4
Curves: TypeAlias = dict[str, tuple[list[float], Iterator[float]]]
"""Per configuration, the accuracies looked up so far and an iterator for the rest. Shared between methods."""

METHODS: Mapping[str, Methods] = {"curves": CURVES, "tables": WHOLE}


def searched(
    name: str, methods: Methods, world: World, task: str, seed: int, curves: Curves
) -> Iterator[tuple[int, float]]:
    """Yield each budget with the true accuracy of the trial that the search would return then."""
    entry, ranges = methods[name], world.ranges(task)
    for budgets in [[one] for one in world.budgets] if entry.sized else [world.budgets]:
        method = entry.make(Question(ranges, world.epochs, seed, budgets[-1]))
        yield from zip(budgets, _played(method, world, task, seed, curves, budgets), strict=True)


def _played(
    method: Method, world: World, task: str, seed: int, curves: Curves, budgets: Sequence[int]
) -> Iterator[float]:
    """Run a search on a clock that counts epochs, scoring the trial that looks best at each budget."""
    due: list[tuple[float, int, Piece]] = []
    now, spent, begun, left = 0.0, 0.0, 0, list(budgets)
    best: tuple[float, Mapping[str, Any]] = (float("-inf"), {})
    while left:
        while len(due) < SLOTS and (piece := method.next()) is not None:
            heappush(due, (now + piece.end - piece.start, begun, piece))
            begun += 1
        if not due:
            break
        now, _, piece = heappop(due)
        key = json.dumps(piece.config, sort_keys=True, default=float)
        if key not in curves:
            curves[key] = [], world.curve(task, piece.config, seed)
        (curve, rest), epochs = curves[key], ceil(piece.end - 1e-9)
        curve.extend(islice(rest, max(0, epochs - len(curve))))
        accuracy = curve[epochs - 1]
        spent += piece.end - piece.start
        best = max(best, (accuracy, piece.config), key=lambda one: one[0])
        method.told(piece, accuracy)
        while left and spent >= left[0] * world.epochs:
            del left[0]
            yield world.worth(task, best[1])
    yield from [world.worth(task, best[1])] * len(left)


def main(folder: str, seeds: str, every: str, file: str, *asked: str) -> None:
    logging.getLogger("syne_tune").setLevel(logging.ERROR)  # it warns about its own defaults
    make: Mapping[str, Callable[[], World]] = {"curves": lambda: Surrogate(Path(folder)), "tables": Tables}
    worlds = {kind: made() for kind, made in make.items() if any(name.startswith(f"{kind}: ") for name in asked)}
    with Path(file).open("a+") as found:
        found.seek(0)
        there = {(row["world"], row["method"], row["seed"]) for row in map(json.loads, found)}
        for number in range(int(seeds)):
            for kind, task, seed in _tasks(worlds, number, int(every)):
                curves: Curves = {}
                for name in [name for name in METHODS[kind] if f"{kind}: {name}" in asked]:
                    if (kind, name, seed) not in there:
                        worths = dict(searched(name, METHODS[kind], worlds[kind], task, seed, curves))
                        row = {"world": kind, "method": name, "task": task, "seed": seed, "accuracies": worths}
                        print(json.dumps({**row, "best": worlds[kind].best(task)}), file=found, flush=True)


def _tasks(worlds: Mapping[str, World], number: int, every: int) -> Iterator[tuple[str, str, int]]:
    """Order the searches by seed first, so that an interrupted run covers all tasks."""
    for kind, world in worlds.items():
        for place, task in list(enumerate(world.tasks))[::every]:
            yield kind, task, number * len(world.tasks) + place


if __name__ == "__main__":
    main(*sys.argv[1:])
