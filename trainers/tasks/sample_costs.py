"""The check of what `Task.sample_costs` returns."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

from ripieno.trainers.errors import CostsInvalid
from ripieno.trainers.tasks.task_base_class import Task


def read_sample_costs(task: Task, data: Dataset[Any], samples: int) -> Tensor | None:
    """Return the cost of each sample, float64 [samples], or None if the task gives none.

    Raises:
        CostsInvalid: There is not one finite, non-negative number for each sample.
    """
    given = task.sample_costs(data)
    if given is None:
        return None
    try:
        costs = given.detach().cpu().double() if isinstance(given, Tensor) else torch.tensor(np.asarray(given, float))
    except (TypeError, ValueError) as error:
        raise CostsInvalid(f"a {type(given).__name__} that is not a sequence of numbers ({error})") from None
    if costs.shape != (samples,):
        raise CostsInvalid(f"the shape {list(costs.shape)} for {samples:,} samples")
    wrong = (~(costs.isfinite() & (costs >= 0))).nonzero()
    if len(wrong):
        index = int(wrong[0])
        raise CostsInvalid(f"{float(costs[index]):g} for sample {index}")
    return costs
