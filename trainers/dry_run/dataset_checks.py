"""Dry-run checks and helpers for datasets."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, IterableDataset, Subset, TensorDataset

from ripieno.trainers.data.labels import LABEL_ATTRIBUTES
from ripieno.trainers.data.sharded_dataset import count_random_access

DRY_RUN_SAMPLES = 8
"""Samples in a dry-run batch, spread over the split. If these fail, a full batch decides."""


def diagnose_dataset(dataset: object) -> str:
    """Explain why this is not a map-style dataset, as a predicate that follows "data(…)"; "" if it is one."""
    advice = "return a map-style dataset with __len__ and __getitem__"
    if dataset is None:
        return f"returned None; {advice}"
    if isinstance(dataset, DataLoader):
        return "returned a DataLoader; return the dataset itself, because Ripieno makes the batches"
    if isinstance(dataset, IterableDataset):
        kind = f"{_describe_type(dataset)}, an IterableDataset, whose samples cannot be indexed"
        return f"returned {kind}; {advice}. For streamed data, use ripieno.data.Shards, which loads one shard at a time"
    if hasattr(dataset, "iloc"):  # pandas: len() counts rows, but [] selects columns
        return (
            f"returned {_describe_type(dataset)}, which is indexed by column; return TensorDataset(inputs, "
            "targets) instead"
        )
    if isinstance(dataset, Mapping):
        return f"returned {_describe_type(dataset)}, which is indexed by key; {advice}"
    missing = [name for name in ("__len__", "__getitem__") if not hasattr(dataset, name)]
    return f"returned {_describe_type(dataset)}, which has no {' and no '.join(missing)}; {advice}" if missing else ""


def pick_spaced_indices(dataset: Dataset[Any], count: int) -> Tensor:
    """Return up to `count` >= 1 indices, evenly spaced over the samples that allow cheap random access."""
    samples = count_random_access(dataset)
    if samples <= count:
        return torch.arange(samples)
    return torch.linspace(0, samples - 1, count, dtype=torch.float64).round().long()


def find_cheap_labels(dataset: Dataset[Any]) -> Tensor | None:
    """Return the class labels, int64 [samples], if they are available without loading samples; else None."""
    if isinstance(dataset, Subset):
        inner = find_cheap_labels(dataset.dataset)
        return None if inner is None else inner[torch.as_tensor(dataset.indices)]
    try:
        found = next((getattr(dataset, name) for name in LABEL_ATTRIBUTES if hasattr(dataset, name)), None)
        if found is None and type(dataset) is TensorDataset:
            found = dataset.tensors[-1]
        labels = torch.as_tensor(found)
    except Exception:  # a user's property may raise anything, and the run may never need it
        return None
    classes = labels.dim() == 1 and not (
        labels.is_floating_point() or labels.is_complex() or labels.dtype == torch.bool
    )
    return labels.long() if classes else None


def _describe_type(dataset: object) -> str:
    name = type(dataset).__name__
    return f"{'an' if name[:1] in 'AEIOU' else 'a'} {name}"
