"""Partitions by the labels of samples that are mappings, as Hugging Face rows are."""

import pytest
import torch
from torch.utils.data import Subset, TensorDataset

from ripieno.huggingface import HuggingFaceTask
from ripieno.testing.example_tasks import Digits
from ripieno.trainers import Context
from ripieno.trainers.data.client_partition import Dirichlet, partition_dataset
from ripieno.trainers.errors import LabelsMissing

CLASSES = [number % 3 for number in range(90)]


class Notes(HuggingFaceTask):
    checkpoint = "unused"
    target = "topic"

    def data(self, split):
        raise NotImplementedError

    def preprocess_row(self, row):
        return {**row, "topic": row["folder"].lower()}


def divide(task, rows, by=""):
    task.data = lambda split: rows
    return [part.tolist() for part in Context(task, 0).clients(Dirichlet(clients=3, seed=0, alpha=0.3, by=by))]


@pytest.mark.parametrize(
    ("task", "rows", "by"),
    [
        (Digits, [{"label": "abc"[label]} for label in CLASSES], ""),
        (Digits, Subset([{"labels": torch.tensor(label)} for label in CLASSES * 2], range(90)), ""),
        (Digits, [{"label": 0, "author": label} for label in CLASSES], "author"),
        (Notes, [{"label": 0, "folder": "ABC"[label]} for label in CLASSES], ""),
        (Notes, [{"folder": "ABC"[label]} for label in CLASSES], "topic"),
    ],
)
def test_rows_are_divided_like_pairs_with_the_same_labels(task, rows, by):
    expected = partition_dataset(Dirichlet(clients=3, seed=0, alpha=0.3), TensorDataset(torch.tensor(CLASSES)))
    assert divide(task(), rows, by) == [part.tolist() for part in expected]


@pytest.mark.parametrize("label", [None, [1, 2], 0.5])
def test_a_row_without_one_class_is_named(label):
    with pytest.raises(LabelsMissing, match="row 91"):
        divide(Digits(), [{"label": value} for value in (*CLASSES, label)])
