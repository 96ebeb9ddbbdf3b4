"""A label means the same class in every split, also through `Subset` and `ConcatDataset`."""

import pytest
import torch
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from ripieno import Split, Task
from ripieno.trainers import Context
from ripieno.trainers.data.class_agreement import ClassesDiffer


def make_folder(names, **attributes):
    data = TensorDataset(torch.zeros(len(names), 1), torch.arange(len(names)))
    vars(data).update(classes=list(names), **attributes)
    return data


def load(train, test, **methods):
    def data(self, split):
        return train if split is Split.TRAIN else test

    task = type("Photos", (Task,), {"model": lambda self: torch.nn.Linear(1, 3), "data": data, **methods})
    context = Context(task(), seed=0)
    return context.dataset(Split.TRAIN), context.dataset(Split.TEST)


@pytest.mark.parametrize(
    "test",
    [
        make_folder("ac"),
        make_folder("acb"),
        make_folder("abd"),
        Subset(make_folder("ac"), [0]),
        ConcatDataset([make_folder("abc"), Subset(make_folder("bc"), [0])]),
    ],
    ids=["lacks a class", "other order", "other class", "subset", "part"],
)
def test_a_split_with_other_numbers_is_refused(test):
    with pytest.raises(ClassesDiffer, match=r"Photos.data\(train\).*Photos.data\(test\)"):
        load(make_folder("abc"), test)


def test_the_parts_of_one_split_are_compared():
    with pytest.raises(ClassesDiffer, match=r"part 0 of Photos.data\(train\).*part 1.*'a'"):
        load(ConcatDataset([make_folder("abc"), make_folder("bc")]), make_folder("abc"))


@pytest.mark.parametrize(
    ("test", "methods"),
    [
        (make_folder("ab"), {}),
        (make_folder("ac", target_transform=[0, 2].__getitem__), {}),
        (make_folder("xyz"), {"metrics": lambda self, model, batch: {}}),
    ],
    ids=["lacks the last class", "renumbered by the user", "retrieval of other classes"],
)
def test_labels_that_agree_are_accepted(test, methods):
    assert load(make_folder("abc"), test, **methods)[1] is test
