"""YAHPO's surrogate of LCBench: the validation accuracy of a configuration after 1 to 52 epochs, on 34 tasks."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from math import exp, log
from pathlib import Path
from random import Random
from typing import Any

from benchmarks.search_tables.suite_interface import Ranges

EPOCHS = 52
# epochs are computed in stages: most trials stop at the first rung, and each epoch costs 20 µs
CHECKED_EPOCHS = (1, 7, 19, EPOCHS + 1)
DRAWS = 5000
ACCURACY = 1  # index of the output with the accuracy in percent
INPUTS = (
    "epoch",
    "batch_size",
    "learning_rate",
    "momentum",
    "weight_decay",
    "num_layers",
    "max_units",
    "max_dropout",
)


class Surrogate:
    """The LCBench suite, from a folder with the published model.onnx, encoding.json and config_space.json."""

    epochs = EPOCHS
    budgets = (10, 25, 50)

    def __init__(self, folder: Path) -> None:
        import onnxruntime

        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1
        self._session = onnxruntime.InferenceSession(str(folder / "model.onnx"), options)
        self._tasks = json.loads((folder / "encoding.json").read_text())["OpenML_task_id"]
        declared = json.loads((folder / "config_space.json").read_text())["hyperparameters"]
        self._ranges = [one for one in declared if one["name"] in INPUTS[1:]]
        self.tasks = sorted(next(one["choices"] for one in declared if one["type"] == "categorical"), key=int)
        self._best: dict[str, float] = {}

    def ranges(self, task: str) -> Ranges:
        return self._ranges

    def curve(self, task: str, config: Mapping[str, Any], seed: int) -> Iterator[float]:
        rest = [float(config[name]) for name in INPUTS[1:]]
        for first, last in pairwise(CHECKED_EPOCHS):
            yield from self._accuracies(task, [[epoch, *rest] for epoch in range(first, last)])

    def true_accuracy(self, task: str, config: Mapping[str, Any]) -> float:
        return self._accuracies(task, [[EPOCHS, *(float(config[name]) for name in INPUTS[1:])]])[0]

    def best(self, task: str) -> float:
        """Return the best accuracy among DRAWS uniform samples."""
        if task not in self._best:
            random = Random(task)
            self._best[task] = max(self._accuracies(task, [[EPOCHS, *self._drawn(random)] for _ in range(DRAWS)]))
        return self._best[task]

    def _drawn(self, random: Random) -> Iterator[float]:
        ranges = {one["name"]: one for one in self._ranges}
        for one in map(ranges.__getitem__, INPUTS[1:]):
            low, high = (log(end) if one["log"] else end for end in (one["lower"], one["upper"]))
            value = random.uniform(low, high)
            value = exp(value) if one["log"] else value
            yield round(value) if one["type"] == "uniform_int" else value

    def _accuracies(self, task: str, rows: Sequence[Sequence[float]]) -> list[float]:
        import numpy

        inputs = {
            "x_cat": numpy.full((len(rows), 1), self._tasks[task], numpy.int32),
            "x_cont": numpy.array(rows, numpy.float32),
        }
        (found,) = self._session.run(None, inputs)
        return [float(value) for value in found[:, ACCURACY]]
