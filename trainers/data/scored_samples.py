"""The samples of the validation and test splits on which a run scores its models."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import Subset

from ripieno.trainers.data.batch_collation import load_batch
from ripieno.trainers.data.class_labels import read_labels
from ripieno.trainers.data.proxy_sampling import reserve_proxy
from ripieno.trainers.data.shared_samples import hash_samples
from ripieno.trainers.errors import LabelsMissing
from ripieno.trainers.model_execution_options import SplitOptions
from ripieno.trainers.tasks.dataset_splits import Split


def select_scored(split: Split, load: Callable[[Split], Any], options: SplitOptions) -> Any:
    """Return a split without the samples that a model trains on. `load` returns a whole split."""
    data = load(split)
    if split in options.unscored:
        return _leave_out(data, torch.arange(len(data)))
    has_proxy = split is Split.VALIDATION or (split is Split.TEST and options.has_proxy_in_test)
    if not (has_proxy and options.proxy_samples and len(validation := load(Split.VALIDATION))):
        return data
    _, reserved = reserve_proxy(read_strata(validation), options.proxy_samples, options.seed or 0)
    return _leave_out(data, reserved if split is Split.VALIDATION else _find_in_test(validation, reserved, data))


def read_strata(data: Any) -> Tensor:
    """Return the class of each sample, int64 [samples], or zeros if there are no classes."""
    try:
        return read_labels(data, binary=True)
    except LabelsMissing:
        return torch.zeros(len(data), dtype=torch.int64)


def _find_in_test(validation: Any, indices: Tensor, test: Any) -> Tensor:
    """Return the test samples that equal these validation samples. Cost: reads all, unless the splits are equal."""
    hashes = hash_samples(validation, indices.tolist())
    if len(test) == len(validation) and hash_samples(test, indices.tolist()) == hashes:
        return indices
    wanted = set(hashes)
    return torch.tensor([hashed in wanted for hashed in hash_samples(test, range(len(test)))]).nonzero().flatten()


def _leave_out(data: Any, indices: Tensor) -> Subset[Any]:
    kept = torch.ones(len(data), dtype=torch.bool).index_fill_(0, indices, False).nonzero().flatten()
    rest: Any = Subset(data, kept.tolist())
    rest.batch_of = partial(_load_kept, data, kept)  # as fast as a batch of the whole split
    return rest  # type: ignore[no-any-return]


def _load_kept(data: Any, kept: Tensor, indices: Tensor) -> Any:
    return load_batch(data, kept[indices])
