"""The check that a class has the same number in every split, and in every part of one."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import combinations
from typing import Any

from torch.utils.data import ConcatDataset, Subset

from ripieno.trainers.errors import TrainersError
from ripieno.trainers.model_interface import Difference, flatten_names
from ripieno.trainers.tasks.default_prediction_columns import Targets


class ClassesDiffer(TrainersError):
    """Two datasets of a task give a label different meanings. The argument describes them."""


def require_same_classes(datasets: Mapping[str, Any], *, shares_head: bool) -> None:
    """Raise ClassesDiffer if the labels of two of these named datasets, or of their parts, disagree.

    Args:
        shares_head: All labels index the same outputs. Otherwise datasets may have different classes, as in retrieval.
    """
    owners: dict[tuple[str, ...], str] = {}
    for name, data in datasets.items():
        for owner, classes in _list_class_names(name, data):
            owners.setdefault(classes, owner)
    for first, second in combinations(owners, 2):
        difference = Difference("classes", list(first), list(second))
        if difference.renumbers_classes or (shares_head and any(map(str.__ne__, first, second))):
            odd = sorted(set(first) ^ set(second))
            note = f"; only one of them has {odd[0]!r}" if odd else ""
            described = difference.describe(owners[first], owners[second])
            raise ClassesDiffer(f"{described}{note}. Use one list for all splits")


def _list_class_names(name: str, data: Any) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield the class names of a dataset's parts. A `target_transform` may renumber them, so they are then unknown."""
    if isinstance(data, Subset):
        yield from _list_class_names(name, data.dataset)
    elif isinstance(data, ConcatDataset):
        for number, part in enumerate(data.datasets):
            yield from _list_class_names(f"part {number} of {name}", part)
    elif getattr(data, "target_transform", None) is None and (classes := Targets.from_dataset(data).classes):
        yield name, tuple(flatten_names(classes))
