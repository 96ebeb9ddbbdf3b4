"""The decision that a loader is used as it is: each rank iterates over its own, and no batch is read by index."""

from __future__ import annotations

from collections.abc import Iterable
from copy import copy, deepcopy
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
from torch.utils.data import DataLoader, IterableDataset

from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.scripts.loading.batch_loading import UNSHARED, BatchLoader, has_own_iteration
from ripieno.orchestrator.scripts.loading.data_order import GENERATORS
from ripieno.orchestrator.scripts.loading.seeded_reading import borrow_generators

_sampler_reasons = WeakKeyDictionary[DataLoader[Any], str]()


def find_as_is_reason(loader: Any, *, backup_ranks: int = 0, needs_length: bool = True) -> str:
    """Return why a loader must be used as it is, or "". The loader's order and the generators stay unchanged.

    Args:
        backup_ranks: The number of ranks, if each must derive the others' batches, as backup workers do.
        needs_length: The caller plans with `len(loader)`.

    Raises:
        LoopError: It is not an iterable.
    """
    name = type(loader).__name__
    if not isinstance(loader, Iterable):
        raise LoopError(f"the loader is a {name}, which is not iterable. Pass a DataLoader or an iterable of batches.")
    if not isinstance(loader, DataLoader):
        return f"{name} is not a DataLoader"
    if isinstance(loader.dataset, IterableDataset):
        return "the samples of an IterableDataset have no index"
    if has_own_iteration(loader):
        return f"{name} has its own iteration"
    if loader.batch_sampler is None:
        return "the loader has no batch_size or batch_sampler"
    if needs_length and not _has_length(loader):
        return "the sampler has no length"
    if not backup_ranks:
        return ""
    if loader not in _sampler_reasons:
        _sampler_reasons[loader] = _try_sampler(loader, backup_ranks)
    return _sampler_reasons[loader]


def _has_length(loader: DataLoader[Any]) -> bool:
    try:
        len(loader)
    except TypeError, NotImplementedError:
        return False
    return True


def _try_sampler(loader: DataLoader[Any], ranks: int) -> str:
    try:
        with borrow_generators():
            batches = BatchLoader(DataLoader(loader.dataset, batch_sampler=_copy_sampler(loader.batch_sampler)), ranks)
            batches.list_shards(batches.sampler_epoch, 0)
    except LoopError as error:
        return str(error).removeprefix(UNSHARED).partition(". ")[0]
    return ""


def _copy_sampler(sampler: Any) -> Any:
    """Copy what an iteration may change. A deep copy would include the data set."""
    copied = copy(sampler)
    attributes = getattr(copied, "__dict__", {})
    for name, value in attributes.items():
        if isinstance(value, GENERATORS):
            attributes[name] = deepcopy(value)
        elif type(value) in (list, np.ndarray):
            attributes[name] = copy(value)
        elif name.endswith("sampler") or "Sampler" in type(value).__name__:  # Lightning wraps one as a data set
            attributes[name] = _copy_sampler(value)
    return copied
