"""The class labels of a dataset, found without loading its samples where possible."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset, Subset, TensorDataset

from ripieno.trainers.errors import LabelsMissing

LABEL_ATTRIBUTES = ("labels", "targets")

ReadClass: TypeAlias = Callable[[Mapping[str, Any], str], Any]
"""A function like `Task._read_class`."""


def read_labels(dataset: Dataset[Any], binary: bool = False) -> Tensor:
    """Return the labels, int64 [samples].

    Uses the attribute `labels` or `targets`, else a TensorDataset's last tensor, else the last element of each sample.
    With `binary`, the targets of a binary cross entropy (0.0 or 1.0, [samples] or [samples, 1]) are labels too.

    Raises:
        LabelsMissing: There is not exactly one integer per sample.
    Cost: free with an attribute or a TensorDataset; otherwise loads every sample.
    """
    if isinstance(dataset, Subset):
        return read_labels(dataset.dataset, binary)[torch.as_tensor(dataset.indices)]
    count = len(dataset)  # type: ignore[arg-type]  # torch's Dataset does not declare __len__
    for name in LABEL_ATTRIBUTES:
        if hasattr(dataset, name):
            return _validate_labels(getattr(dataset, name), count, f"its attribute {name!r}", binary)
    if isinstance(dataset, TensorDataset):
        return _validate_labels(dataset.tensors[-1], count, "its last tensor", binary)
    return _validate_labels(
        [_get_label(dataset[index]) for index in range(count)], count, "the last element of its samples", binary
    )


def list_classes(dataset: Dataset[Any], readable: int) -> set[int]:
    """Return the labels that occur, except negative ones, which mark unlabeled samples. Raises LabelsMissing.

    Cost: if samples must be loaded, at most 2,000 of the first `readable` are, so a rare class may be overlooked.
    """
    whole = dataset
    while isinstance(whole, Subset):
        whole = whole.dataset
    if isinstance(whole, TensorDataset) or any(hasattr(whole, name) for name in LABEL_ATTRIBUTES):
        labels = read_labels(dataset, binary=True)
    else:
        found = [_get_label(dataset[index]) for index in range(0, readable, readable // 2_000 + 1)]
        labels = _validate_labels(found, len(found), "the last element of its samples", binary=True)
    return set(labels[labels >= 0].unique().tolist())


def read_classes(dataset: Dataset[Any], by: str = "", read_class: ReadClass | None = None) -> Tensor:
    """Return each sample's class, int64 [samples]: its label, or the index of its value in column `by`.

    The column is `dataset.column(by)` or the attribute named `by`, with one value per sample. Otherwise samples that
    are mappings are each passed to `read_class`, and class names are numbered in sorted order.

    Raises:
        LabelsMissing: The labels or the column do not exist.
    """
    try:
        return _read_class_column(dataset, by)
    except LabelsMissing:
        if (values := _read_rows(dataset, by, read_class)) is None:
            raise
    return torch.from_numpy(values if values.dtype == np.int64 else np.unique(values, return_inverse=True)[1])


def read_column(dataset: Dataset[Any], by: str, read_class: ReadClass | None = None) -> np.ndarray[Any, Any]:
    """Return each sample's value in the column `by`, which is found as in `read_classes`. Raises LabelsMissing."""
    try:
        return _read_whole_column(dataset, by)
    except LabelsMissing:
        if (values := _read_rows(dataset, by, read_class)) is None:
            raise
    return values


def _read_rows(dataset: Dataset[Any], by: str, read_class: ReadClass | None) -> np.ndarray[Any, Any] | None:
    """Return each sample's value, or None unless the samples are mappings."""
    count = len(dataset)  # type: ignore[arg-type]  # torch's Dataset does not declare __len__
    if not (read_class and count and isinstance(dataset[0], Mapping)):
        return None
    return np.asarray([_read_row_class(dataset[index], index, by, read_class) for index in range(count)])


def _read_row_class(row: Mapping[str, Any], index: int, by: str, read_class: ReadClass) -> Any:
    value = read_class(row, by)
    value = value.tolist() if hasattr(value, "tolist") else value
    if isinstance(value, str | int) or (isinstance(value, float) and (by or value.is_integer())):
        return value
    subject = f"value in the column {by!r}" if by else "label"
    problem = f"no {subject}" if value is None else f"a {type(value).__name__} as its {subject}, which is not one class"
    raise LabelsMissing(f"row {index + 1:,} has {problem}; the partition's `by` can name one of {[*row]}")


def _read_class_column(dataset: Dataset[Any], by: str) -> Tensor:
    if not by:
        return read_labels(dataset)
    if isinstance(dataset, Subset):
        return _read_class_column(dataset.dataset, by)[torch.as_tensor(dataset.indices)]
    return torch.from_numpy(np.unique(_read_whole_column(dataset, by), return_inverse=True)[1])


def _read_whole_column(dataset: Dataset[Any], by: str) -> np.ndarray[Any, Any]:
    if isinstance(dataset, Subset):
        return _read_whole_column(dataset.dataset, by).take(np.asarray(dataset.indices, dtype=np.int64))
    count = len(dataset)  # type: ignore[arg-type]  # torch's Dataset does not declare __len__
    found = dataset.column(by) if hasattr(dataset, "column") else getattr(dataset, by, None)
    values = np.asarray(found)
    if values.shape != (count,):
        shape = f"has shape {list(values.shape)} for {count:,} samples"
        raise LabelsMissing(f"it has no column {by!r}" if found is None else f"its column {by!r} {shape}")
    return values


def _get_label(sample: Any) -> Any:
    if not isinstance(sample, tuple | list) or len(sample) < 2:
        raise LabelsMissing("the dataset's samples are not (inputs, label) pairs")
    return sample[-1]


def _validate_labels(labels: Any, count: int, where: str, binary: bool) -> Tensor:
    try:
        tensor = torch.as_tensor(labels)
    except (TypeError, ValueError, RuntimeError) as error:
        raise LabelsMissing(f"{where} cannot be converted to a tensor ({error})") from error
    if binary and tensor.shape in ((count,), (count, 1)) and bool(((tensor == 0) | (tensor == 1)).all()):
        return tensor.flatten().long()
    if tensor.shape != (count,) or tensor.is_floating_point() or tensor.is_complex():
        raise LabelsMissing(f"{where} is {tensor.dtype} of shape {list(tensor.shape)} for {count:,} samples")
    return tensor.long()
