"""Batching for any map-style dataset, from sample indices to a batch on a device."""

from __future__ import annotations

from collections.abc import Callable, Mapping, MutableMapping
from copy import copy
from typing import Any, TypeAlias

import torch
from torch import Tensor
from torch.utils.data import Dataset, Subset, TensorDataset, default_collate

from ripieno._shared.run_logging.data_files import reading_data
from ripieno.trainers.data.image_dataset import Images
from ripieno.trainers.tasks.huggingface_rows import RowInvalid
from ripieno.trainers.tensors.device_transfer import pin_for

CPU = torch.device("cpu")


Collate: TypeAlias = Callable[[list[Any]], Any]


def load_batch(
    dataset: Dataset[Any], indices: Tensor, device: torch.device = CPU, collate: Collate = default_collate
) -> Any:
    """Load the samples at `indices` (int64 [B], B >= 1), as a DataLoader with this `collate_fn` would.

    A dataset may define a `batch_of` method that builds a whole batch at once. It must equal collating the samples.
    Cost: 20 µs for 64 images of 28x28 with that method or if `holds_tensors`; otherwise a DataLoader's.
    """
    if collate is default_collate and hasattr(dataset, "batch_of"):
        with reading_data():
            batch = dataset.batch_of(indices)
    elif collate is default_collate and type(dataset) is TensorDataset:
        batch = [tensor.index_select(0, indices) for tensor in dataset.tensors]
    elif collate is default_collate and type(dataset) is Subset and holds_tensors(dataset):
        whole = range(len(dataset.dataset))  # type: ignore[arg-type]  # resolves negative indices
        rows = torch.tensor([whole[dataset.indices[index]] for index in indices.tolist()], device=CPU)
        batch = list(load_batch(dataset.dataset, rows))
    else:
        try:
            batch = collate(load_samples(dataset, indices))
        except RowInvalid as error:
            error.index = int(indices[min(error.index, len(indices) - 1)])
            raise
    return move_batch(batch, device)


def holds_tensors(dataset: Dataset[Any]) -> bool:
    """Return whether a dataset's samples are rows of tensors in memory, which run no user's code and draw nothing."""
    if type(dataset) is not Subset:
        return type(dataset) in (TensorDataset, Images)
    tensors = dataset.dataset.tensors if type(dataset.dataset) is TensorDataset else ()
    are_plain = all(each.is_cpu and each.layout is torch.strided and each.is_contiguous() for each in tensors)
    return are_plain and holds_tensors(dataset.dataset)


def move_batch(batch: Any, device: torch.device) -> Any:
    """Return a host batch on `device`."""
    return batch if device.type == "cpu" else map_batch(batch, lambda part: _move_to(part, device))


def load_samples(dataset: Dataset[Any], indices: Tensor) -> list[Any]:
    """Load samples with `__getitems__` if the dataset has it, otherwise one by one."""
    with reading_data():
        if hasattr(dataset, "__getitems__"):
            return list(dataset.__getitems__(indices.tolist()))
        return [dataset[index] for index in indices.tolist()]


def map_batch(batch: Any, change: Callable[[Any], Any]) -> Any:
    """Apply `change` to each leaf of a batch, keeping its structure.

    Objects with a `to` method, such as packed sequences and tokenizer outputs, count as leaves.
    """
    if hasattr(batch, "to"):
        return change(batch)
    if isinstance(batch, MutableMapping):
        same = copy(batch)
        same.update({name: map_batch(value, change) for name, value in batch.items()})
        return same
    if isinstance(batch, list | tuple):
        parts = [map_batch(value, change) for value in batch]
        return type(batch)(*parts) if hasattr(batch, "_fields") else type(batch)(parts)
    return change(batch)


def count_elements(batch: Any) -> int:
    """Return the number of elements in a batch's tensors, including padding. It does not wait for the device."""
    if isinstance(batch, Tensor):
        return batch.numel()
    if isinstance(batch, Mapping):
        return sum(map(count_elements, batch.values()))
    return sum(map(count_elements, batch)) if isinstance(batch, list | tuple) else 0


def _move_to(part: Any, device: torch.device) -> Any:
    if isinstance(part, Tensor):
        # A copy from pageable memory would wait for the kernels of the previous step.
        is_plain = type(part) is Tensor and part.layout is torch.strided and not part.is_nested
        is_pageable = is_plain and part.is_cpu and not part.is_pinned()
        return (pin_for(part, device) if is_pageable else part).to(device, non_blocking=True)
    return part.to(device) if hasattr(part, "to") else part
