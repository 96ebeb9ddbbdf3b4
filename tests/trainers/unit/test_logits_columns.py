"""The predicted columns of a classifier that returns its scores as `logits`."""

import torch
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


def test_class_columns_are_added_to_the_entries():
    task = Classes()
    columns = task.predict(Scores(), (torch.eye(2), torch.tensor([1, 1])))
    assert [*columns][:2] == ["logits", "hidden"]
    assert columns.get("prediction") == [0, 1]
