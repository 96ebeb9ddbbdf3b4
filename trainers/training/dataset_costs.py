"""The costs of a dataset's samples, by which they are grouped."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.utils.data import Dataset

from ripieno.trainers.data.batch_collation import CPU, load_batch
from ripieno.trainers.rng_seeding import seed_shared_rngs
from ripieno.trainers.tasks.sample_costs import read_sample_costs
from ripieno.trainers.tasks.task_base_class import Task
from ripieno.trainers.training.batch_division import is_out_of_memory

MAX_FOUND = 1 << 20  # about 100 MB


def is_machine_fault(error: Exception) -> bool:
    """Return whether another machine might not raise this error, so that it must not change a run's batches."""
    is_io = isinstance(error, OSError) and not isinstance(error, FileNotFoundError)
    return is_io or isinstance(error, torch.AcceleratorError) or is_out_of_memory(error)


class SampleCosts:
    """The costs of a dataset's samples, by their indices.

    A task that tokenizes a sample to find its cost does so on first use, since a worker may need few of them.

    Attributes:
        longest: The index of the costliest sample, if all costs are known from the start. Otherwise it is empty.
    """

    def __init__(self, task: Task, data: Dataset[Any], known: Tensor | None) -> None:
        self._task, self._data, self._known = task, data, known
        self._found: dict[int, float] = {}
        self.longest = torch.zeros(0, dtype=torch.int64) if known is None else known.argmax()[None]

    def __getitem__(self, indices: Tensor) -> Tensor:
        if self._known is not None:
            return self._known[indices]
        return torch.tensor([self._measure(index) for index in indices.tolist()], dtype=torch.float64)

    def _measure(self, index: int) -> float:
        if index not in self._found:
            if len(self._found) >= MAX_FOUND:
                self._found.clear()
            with seed_shared_rngs(0, CPU):  # a cost must not depend on the samples before it
                batch = load_batch(self._data, torch.tensor([index]), CPU, self._task.collate)
            self._found[index] = self._task._count_length(batch) or 0
        return self._found[index]


def open_sample_costs(task: Task, data: Dataset[Any], *, is_required: bool) -> SampleCosts | None:
    """Return a dataset's costs, or None. Unless `is_required`, a method that fails on this dataset gives none."""
    if task._counts_lengths:
        return SampleCosts(task, data, None)
    if type(task).sample_costs is Task.sample_costs or not (samples := len(data)):  # type: ignore[arg-type]
        return None
    try:
        with seed_shared_rngs(0, CPU):
            known = read_sample_costs(task, data, samples)
    except Exception as error:
        if is_required or is_machine_fault(error):
            raise
        return None
    return None if known is None else SampleCosts(task, data, known)
