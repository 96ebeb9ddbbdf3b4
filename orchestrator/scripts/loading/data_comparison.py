"""A check that an index means the same sample on all ranks, in spite of random augmentation and rounding."""

from __future__ import annotations

import pickle
import random
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence, Set, Sized
from itertools import islice
from numbers import Real
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset

from ripieno.orchestrator.scripts.loading.seeded_reading import read_seeded

SAMPLES = 8
TOLERANCE = 1e-4
OBJECT_DEPTH = 10
OBJECT_FIELDS = 1000
"""An object is compared up to this depth and this number of fields, since it may refer to anything."""

NO_DATA = (
    Dataset,
    torch.nn.Module,
    torch.device,
    torch.Generator,
    random.Random,
    np.random.Generator,
    np.random.RandomState,
)
SAME_DATA = "Give all ranks the same data set, built with the same seed, and divide it with a DistributedSampler."


class Digest(NamedTuple):
    """A projection of some values, and their norm."""

    projection: float
    norm: float

    def matches(self, other: Digest) -> bool:
        return abs(self.projection - other.projection) <= TOLERANCE * self.norm


class Fingerprint(NamedTuple):
    """The digest of each field of some samples, and the fields that changed between two readings."""

    samples: list[dict[str, Digest]]
    random_fields: set[str]


def count_samples(loader: DataLoader[Any]) -> int:
    """Return the length of the data set, or 0 if it has none."""
    return len(loader.dataset) if isinstance(loader.dataset, Sized) else 0


def select_samples(batches: Sequence[Sequence[Any]]) -> list[Any]:
    return [index for batch in batches for index in batch][:SAMPLES]


def take_fingerprint(loader: DataLoader[Any], indices: Sequence[Any]) -> Fingerprint:
    """Read samples twice with fixed seeds."""
    digests = read_seeded(loader, [[index] for index in indices] * 2, _digest_sample)
    samples = digests[: len(indices)]
    pairs = zip(samples, digests[len(indices) :], strict=True)
    return Fingerprint(samples, {name for first, second in pairs for name in _list_differences(first, second)})


def compare_fingerprints(fingerprints: Mapping[int, Fingerprint], indices: Sequence[Any]) -> str:
    """Return where a field that is not random differs between ranks, or ""."""
    random_fields = {name for fingerprint in fingerprints.values() for name in fingerprint.random_fields}
    lowest = min(fingerprints)
    for rank, fingerprint in fingerprints.items():
        for index, first, other in zip(indices, fingerprints[lowest].samples, fingerprint.samples, strict=True):
            if fields := _list_differences(first, other) - random_fields:
                return f"the data sets of ranks {lowest} and {rank} differ in dataset[{index}]{min(fields)}"
    return ""


def find_data_difference(
    loader: DataLoader[Any], shards: Sequence[Sequence[Any]], gather: Callable[[str, bytes], Mapping[int, bytes]]
) -> str:
    """Return why one rank could not read another's batches, or "". All ranks must call it.

    Args:
        shards: The batches of every rank, as this rank's sampler has them.
        gather: Returns every rank's message.
    """
    indices = select_samples([getattr(batch, "tolist", lambda batch=batch: batch)() for batch in shards[0][:SAMPLES]])
    own = (count_samples(loader), repr(indices))
    described = {rank: pickle.loads(message) for rank, message in gather("share", pickle.dumps(own)).items()}
    first = min(described)
    for rank, (other_samples, order) in described.items():
        if other_samples != described[first][0]:
            return f"rank {first} has {described[first][0]:,} samples, but rank {rank} has {other_samples:,}"
        if order != described[first][1]:
            return f"the samplers of ranks {first} and {rank} shuffle with different seeds"
    fingerprints = gather("share", pickle.dumps(take_fingerprint(loader, indices)))
    return compare_fingerprints({rank: pickle.loads(message) for rank, message in fingerprints.items()}, indices)


def _digest_sample(batch: Any) -> dict[str, Digest]:
    return dict(_digest_fields(batch[0] if isinstance(batch, list) else batch, "", {}))


def _digest_fields(value: Any, name: str, entered: dict[int, Any], depth: int = 0) -> Iterator[tuple[str, Digest]]:
    """Yield a digest of each array, number and string. `entered` has the objects so far, by their IDs."""
    if entered and depth > OBJECT_DEPTH:
        return
    if isinstance(value, Mapping):
        for key, item in value.items():
            yield from _digest_fields(item, f"{name}[{key!r}]", entered, depth + 1)
    elif isinstance(value, str | bytes):
        yield name, Digest(zlib.crc32(repr(value).encode()), 0.0)
    elif isinstance(value, Set):  # its order differs between processes
        yield name, Digest(sum(zlib.crc32(repr(item).encode()) for item in value if isinstance(item, str | Real)), 0.0)
    elif isinstance(value, tuple) or (isinstance(value, list) and not all(isinstance(item, Real) for item in value)):
        for position, item in enumerate(value):
            yield from _digest_fields(item, f"{name}[{position}]", entered, depth + 1)
    elif isinstance(value, torch.Tensor):
        yield from _digest_fields(_convert_tensor(value.detach().cpu()), name, entered, depth)
    elif isinstance(value, Real | list) or hasattr(value, "__array_interface__"):
        array = np.asarray(value)
        if array.dtype.kind in "biufc":
            numbers = np.nan_to_num((array.real + array.imag).astype(np.float64).ravel(), posinf=0, neginf=0)
            yield name, Digest(float(numbers @ np.cos(np.arange(len(numbers)))), float(np.linalg.norm(numbers)))
        elif isinstance(value, np.ndarray):
            yield from _digest_fields(tuple(array.ravel().tolist()), name, entered, depth)
    elif id(value) not in entered and not isinstance(value, NO_DATA):
        entered[id(value)] = value
        for attribute, item in _read_attributes(value).items():
            yield from islice(_digest_fields(item, f"{name}.{attribute}", entered, depth + 1), OBJECT_FIELDS)


def _convert_tensor(tensor: torch.Tensor) -> Any:
    """Return an array, or the dense and real tensors of which another kind consists."""
    if tensor.is_nested:
        return tuple(tensor.unbind())
    if tensor.layout != torch.strided:
        sparse = tensor.to_sparse_coo().coalesce()
        return sparse.indices(), sparse.values()
    return (tensor.real, tensor.imag) if tensor.is_complex() else tensor.double().numpy()


def _read_attributes(value: object) -> Mapping[str, Any]:
    """Return an object's state as pickle sees it, which also covers slots and extension types."""
    try:
        _, arguments, *others = cast(Sequence[Any], value.__reduce_ex__(4))
    except Exception:  # a class, a function, a lock or a file
        return {}
    state = others[0] if others else None
    return {"arguments": arguments, **(state if isinstance(state, dict) else {"state": state})}


def _list_differences(first: Mapping[str, Digest], second: Mapping[str, Digest]) -> set[str]:
    shared = first.keys() & second.keys()
    return (first.keys() ^ second.keys()) | {name for name in shared if not first[name].matches(second[name])}
