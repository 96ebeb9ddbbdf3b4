"""The predicted columns of a classifier that returns its scores as `logits`."""

import pytest
import torch
from msgspec.structs import replace
from torch import nn

from ripieno import Task


class Scores(nn.Module):
    def forward(self, inputs):
        return {"logits": inputs, "hidden": -inputs}


class Classes(Task):
    def model(self):
        return Scores()

    def data(self, split):
        return []


@pytest.mark.parametrize(("behavior", "expected"), [(4, None), (5, [0, 1])])
def test_new_runs_add_class_columns_to_the_entries(behavior, expected):
    task = Classes()
    task._compute = replace(task._compute, behavior=behavior)
    columns = task.predict(Scores(), (torch.eye(2), torch.tensor([1, 1])))
    assert [*columns][:2] == ["logits", "hidden"]
    assert columns.get("prediction") == expected
